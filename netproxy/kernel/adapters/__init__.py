"""Wiring and cleanup for the components of the kernel data plane."""
