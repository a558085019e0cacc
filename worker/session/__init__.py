"""Leader discovery and the worker's session with the leader."""
