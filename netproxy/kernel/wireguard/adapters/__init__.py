"""WireGuard drivers: the kernel module and wireguard-go."""
