"""The agent, which runs the tasks that the leader assigns to this node."""
