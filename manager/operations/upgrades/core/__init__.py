"""The rules of a rolling upgrade, without I/O."""
