"""Restores and verifies backups, and recovers services that have lost their data."""
