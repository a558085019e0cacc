"""Computes a node's desired kernel state from the data that managers send."""
