"""Decides whether a route is failing, and finds the likely cause."""
