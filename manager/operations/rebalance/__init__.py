"""Moves running tasks to less crowded nodes."""
