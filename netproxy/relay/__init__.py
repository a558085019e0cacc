"""The user-space relay: worker processes that proxy connections for the netproxy."""
