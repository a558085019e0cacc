"""Certificate planning logic, without I/O."""
