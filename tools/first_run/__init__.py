"""The part of tools/quickstart that explains its figures."""
