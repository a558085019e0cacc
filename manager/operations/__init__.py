"""Long-running operations: one table, one controller, and a package for each kind."""
