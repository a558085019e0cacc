"""Cluster connections for commands, and waits for their results."""
