"""Wires a manager's components together."""
