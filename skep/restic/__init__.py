"""Runs restic for workers, managers and the CLI. Version 0.14 and later are supported."""
