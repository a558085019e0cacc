"""Follows a manager's endpoint stream, and has the node's network apply what it says."""
