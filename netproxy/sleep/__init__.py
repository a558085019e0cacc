"""Holds connections to sleeping services, and detects idle services. Imported on first use."""
