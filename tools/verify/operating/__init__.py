"""The modules of tools/operator."""
