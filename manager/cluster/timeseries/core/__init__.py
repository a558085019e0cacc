"""Time-series logic, without I/O."""
