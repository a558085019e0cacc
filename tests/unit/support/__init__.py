"""Tests for the test helpers."""
