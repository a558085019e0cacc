"""The scheduler, which chooses a node for each pending task by filtering and spreading."""
