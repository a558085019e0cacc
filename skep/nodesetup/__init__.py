"""Configures this machine's node: files, users, systemd units and its manager.

Both `skep.machine` and the agent use this package, so it imports neither manager nor worker code.
"""
