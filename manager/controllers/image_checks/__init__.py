"""Checks registries for newer images. It is loaded once a check is due or requested."""
