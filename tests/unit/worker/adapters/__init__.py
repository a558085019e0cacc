"""Tests for the worker's adapters."""
