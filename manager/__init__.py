"""The manager: the store, Raft, and the controllers that decide what runs where."""
