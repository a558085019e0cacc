"""Adjusts the replica counts of services that have `x-autoscale`."""
