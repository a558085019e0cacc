"""Computes a node's desired kernel state from the cluster state sent by the managers."""
