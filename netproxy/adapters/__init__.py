"""Socket I/O and Prometheus metrics for the netproxy."""
