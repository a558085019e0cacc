"""Immutable domain types shared by managers, workers and netproxies."""
