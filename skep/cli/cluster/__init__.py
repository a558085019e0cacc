"""Helpers for connecting to a cluster and waiting for operations to finish."""
