"""Clients that use only the files in proto/, without the Skep package."""
