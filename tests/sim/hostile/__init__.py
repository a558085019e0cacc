"""Attackers with valid identities, who make random calls."""
