"""The modules of tools/measure overload."""
