"""The assembly of a manager from its components."""
