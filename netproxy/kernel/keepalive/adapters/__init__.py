"""Kernel access for ending keep-alive."""
