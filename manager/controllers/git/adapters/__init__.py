"""Reads repositories in a confined child process."""
