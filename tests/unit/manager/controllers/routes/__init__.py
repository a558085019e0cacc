"""Tests for the detection of failing routes."""
