"""Moves volumes, and the services that use them, between nodes."""
