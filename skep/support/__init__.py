"""Collects support bundles: cluster state and daemon logs, without confidential values."""
