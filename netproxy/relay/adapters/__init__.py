"""Socket, clock and control connection I/O for the relay."""
