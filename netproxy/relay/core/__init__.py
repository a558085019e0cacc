"""Pure relay worker logic, with no I/O, clock or event loop."""
