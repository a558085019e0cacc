"""Transactions and queries on resources, shared by the API handlers and the reconcilers."""
