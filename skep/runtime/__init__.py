"""The runtime shared by all processes: the environment, actors, supervision, disk and logging."""
