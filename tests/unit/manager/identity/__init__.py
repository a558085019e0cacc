"""Tests for skep/manager/identity."""
