"""The storage driver interface and pure storage logic."""
