"""Compatibility entry point for Skep 0.2.0 agents."""
