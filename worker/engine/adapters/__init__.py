"""Adapters shared by both engines: threads, background work, and task shutdown."""
