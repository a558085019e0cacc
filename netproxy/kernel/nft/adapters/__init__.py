"""Wrappers for libnftables, nftables counters and conntrack."""
