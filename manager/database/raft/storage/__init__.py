"""A manager's Raft files: keys, journal, and snapshot."""
