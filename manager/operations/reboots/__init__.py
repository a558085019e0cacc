"""Rolling reboots of nodes."""
