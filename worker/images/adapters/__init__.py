"""Image adapters for the disk, other nodes and the engine."""
