"""Rules that keep a service together with its data."""
