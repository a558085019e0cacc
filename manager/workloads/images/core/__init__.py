"""Rules for pushing, resolving, replicating and retaining images."""
