"""Streams task logs from nodes to clients."""
