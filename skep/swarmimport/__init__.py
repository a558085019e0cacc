"""Reads a running Docker Swarm, and writes its services as stack files."""
