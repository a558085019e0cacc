"""Skep's benchmarks. Each one is a runnable module that prints its results."""
