"""Joins other machines: over SSH, or when they first boot."""
