"""Transactions that update, roll back and remove stacks."""
