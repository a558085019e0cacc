"""Tests for skep/api."""
