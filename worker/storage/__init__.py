"""Volume storage on a node: storage drivers and the mount sources they provide to tasks."""
