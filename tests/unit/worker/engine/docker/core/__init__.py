"""Tests for the Docker engine's core logic."""
