"""Pure logic of the Docker engine, with no I/O."""
