"""Virtual IPs of services, implemented with BPF or nftables."""
