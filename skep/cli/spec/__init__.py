"""Converts command-line options to service specs."""
