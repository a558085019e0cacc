"""Watches a manager's endpoint stream and applies the updates to the node's network."""
