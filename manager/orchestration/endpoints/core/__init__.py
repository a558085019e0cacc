"""A projection of the store's service endpoints, updated on every commit."""
