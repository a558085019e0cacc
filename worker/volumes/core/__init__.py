"""Pure rules for volume jobs."""
