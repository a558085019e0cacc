"""Measure how one user's load affects another user."""
