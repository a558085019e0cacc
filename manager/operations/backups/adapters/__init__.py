"""Adapters for backup destinations."""
