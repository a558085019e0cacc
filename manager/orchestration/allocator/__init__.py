"""Allocates addresses and ports to networks, services, nodes and tasks."""
