"""The manager: the store, Raft, and the controllers that schedule and orchestrate tasks."""
