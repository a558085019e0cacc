"""Test helpers shared by several components."""
