"""Pure rules for changing and removing nodes."""
