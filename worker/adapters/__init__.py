"""Adapters between the agent and its host."""
