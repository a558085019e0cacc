"""Backups, restores, volume moves and notifications on real clusters."""
