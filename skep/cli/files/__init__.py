"""Input files that commands read."""
