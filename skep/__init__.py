"""Skep's top-level package, with the code shared by managers, workers and netproxies."""

__version__ = "0.5.0"
