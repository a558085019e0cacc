"""Contexts, which select a command's cluster and the user's credentials for it."""
