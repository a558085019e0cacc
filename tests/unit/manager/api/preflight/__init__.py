"""Tests for the preflight checks."""
