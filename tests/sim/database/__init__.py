"""Simulated managers that run only Raft and the store, and their scenarios."""
