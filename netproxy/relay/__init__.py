"""The user-space relay: a pool of worker processes that proxy connections."""
