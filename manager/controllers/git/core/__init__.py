"""Decides when to poll repositories, and which commits to deploy."""
