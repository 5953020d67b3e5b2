"""The modules of tools/compare, tools/measure and tools/performance."""
