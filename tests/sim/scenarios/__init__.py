"""Whole-cluster scenarios."""
