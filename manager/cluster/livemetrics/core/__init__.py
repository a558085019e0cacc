"""Live metrics logic, without I/O."""
