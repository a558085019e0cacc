"""Invariant checkers for a simulated cluster."""
