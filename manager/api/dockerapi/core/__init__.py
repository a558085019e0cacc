"""Conversion of store rows to Docker objects, and of Docker requests to Skep requests."""
