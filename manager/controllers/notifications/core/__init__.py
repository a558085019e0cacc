"""Detects problems, and decides which notifications to send."""
