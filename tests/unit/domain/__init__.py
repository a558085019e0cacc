"""Tests for skep/domain."""
