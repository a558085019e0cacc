"""Finds the cluster to connect to: contexts, local clusters, and this machine's node."""
