"""Set up this machine as a cluster node, for `skep init`, `join` and `leave`."""
