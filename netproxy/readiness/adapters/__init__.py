"""I/O for the readiness URL."""
