"""Provides this node's ingress router with services, task addresses and certificates."""
