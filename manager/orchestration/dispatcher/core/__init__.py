"""Dispatcher logic without I/O: assignments, task statuses, liveness and draining."""
