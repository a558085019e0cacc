"""Scheduling logic: filters nodes, ranks them, and explains why none is suitable."""
