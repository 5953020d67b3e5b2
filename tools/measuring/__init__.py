"""Parts of tools/large-data and tools/compare."""
