"""Generates nftables scripts and parses table listings."""
