"""Detects the routes whose requests are failing."""
