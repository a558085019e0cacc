"""The `skep.v1.Execution` service: programs in tasks, and upgrades of nodes."""
