"""Skep: the import package and the kernel that managers, workers and netproxies share."""

__version__ = "0.3.0"
