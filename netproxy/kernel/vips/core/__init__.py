"""Generates the BPF map entries and nftables tables for virtual IPs."""
