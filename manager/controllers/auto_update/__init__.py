"""Automatic image updates for services with `x-auto-update`."""
