"""Runs every kind of operation against every other kind, and against every command."""
