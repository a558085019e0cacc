"""Transactions for mutations, and responses for reads."""
