"""Tests for the Docker engine adapters."""
