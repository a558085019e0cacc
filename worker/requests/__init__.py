"""Handlers for leader requests other than assignments: logs, exec and image digests."""
