"""Generates the rules and routes for published ports."""
