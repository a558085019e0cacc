"""Checks that a machine can join the cluster or become a manager, before anything is written."""
