"""Issuing, storing and presenting node and user certificates."""
