"""Checks with real nodes, clients and kernels."""
