"""Single-machine clusters, as used by `skep up`, `skep down` and `skep local`."""
