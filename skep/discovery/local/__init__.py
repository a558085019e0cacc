"""Describes local clusters: their topology, directories and processes."""
