"""Selects the manager that relays traffic in a mesh."""
