"""Judges automatic canary releases by comparing them with the stable revision."""
