"""Cluster discovery through contexts, local clusters, and this machine's own node."""
