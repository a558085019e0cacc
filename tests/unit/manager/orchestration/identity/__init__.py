"""Tests for skep/manager/orchestration/identity."""
