"""Leader discovery, forwarding to the leader, and the components that run only on the leader."""
