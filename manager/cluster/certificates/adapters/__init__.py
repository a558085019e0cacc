"""Adapters that connect to certificate authorities."""
