"""Sets up this machine as a node of a cluster, for `skep init`, `join` and `leave`."""
