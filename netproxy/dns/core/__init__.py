"""Pure DNS server logic, with no I/O, clock or event loop."""
