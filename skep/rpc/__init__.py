"""RPC transports between Skep's components and to clients."""
