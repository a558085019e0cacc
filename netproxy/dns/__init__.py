"""DNS-based service discovery, served on every node and scoped by network."""
