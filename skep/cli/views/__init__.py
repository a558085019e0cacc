"""Formats domain objects as tables, JSON and `--pretty` text."""
