"""The modules of tools/overload."""
