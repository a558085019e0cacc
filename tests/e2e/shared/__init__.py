"""Tests that share one cluster of processes."""
