"""The rules for automatic image updates."""
