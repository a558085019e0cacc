"""Machines that join a cluster, and their storage."""
