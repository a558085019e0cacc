"""Pure logic of the follower: which manager to follow, and which endpoints are held and applied."""
