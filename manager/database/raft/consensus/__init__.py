"""A node's behavior as follower, candidate, and leader, and its links to peers."""
