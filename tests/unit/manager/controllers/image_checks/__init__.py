"""Tests for the checks for newer images."""
