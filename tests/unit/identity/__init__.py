"""Tests for skep/identity."""
