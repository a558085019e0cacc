"""Selects the connectivity checks for a candidate, and evaluates their results."""
