"""HTTP and TLS adapters for Docker clients."""
