"""Runs tasks as containers on Docker Engine or any engine with a compatible API."""
