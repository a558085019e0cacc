"""Engines that run tasks on a node, and the interface they implement."""
