"""The rules of the replicated log, free of I/O, clocks, and blocking."""
