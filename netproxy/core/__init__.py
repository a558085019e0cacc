"""Pure netproxy logic, with no I/O, clock or event loop."""
