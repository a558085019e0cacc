"""The rules for selecting a relay."""
