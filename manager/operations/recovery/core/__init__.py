"""The rules of a cluster recovery, without I/O."""
