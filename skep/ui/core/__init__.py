"""Pure functions that build the web UI's view models from cluster objects."""
