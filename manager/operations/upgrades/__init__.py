"""Rolling upgrades of Skep."""
