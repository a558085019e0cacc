"""Keeps the serving status of the instances of groups up to date."""
