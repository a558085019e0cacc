"""Tests that each start a dedicated cluster."""
