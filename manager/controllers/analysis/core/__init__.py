"""Canary analysis logic, without I/O."""
