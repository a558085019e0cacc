"""Command and flag definitions, grouped into modules by top-level command."""
