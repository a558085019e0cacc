"""Delivers notifications over the network."""
