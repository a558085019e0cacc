"""Attackers that have valid identities and make random calls."""
