"""Current metrics for the decisions of the leader, polled from nodes and never stored."""
