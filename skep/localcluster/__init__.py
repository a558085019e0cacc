"""Single-machine clusters, as used by `skep local`."""
