"""A reference model of releases, and random sequences that check Skep against it."""
