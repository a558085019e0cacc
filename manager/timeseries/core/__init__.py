"""Rules of the history."""
