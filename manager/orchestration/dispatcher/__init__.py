"""The leader's sessions with workers.

The dispatcher sends assignments, receives task statuses, and detects lost nodes.
"""
