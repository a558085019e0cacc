"""Tests that share one cluster for each data plane."""
