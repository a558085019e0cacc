"""Scales idle services to zero, and wakes them."""
