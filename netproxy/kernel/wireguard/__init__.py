"""Encryption of overlay traffic between nodes, using one WireGuard device per node."""
