"""Transactions for joining, renewing, and removing nodes."""
