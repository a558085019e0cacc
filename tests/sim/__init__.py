"""Deterministic cluster simulator: one process, virtual time, and random faults."""
