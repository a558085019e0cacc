"""Validation of user input across multiple fields."""
