"""The endpoint projection of the store, updated on every commit."""
