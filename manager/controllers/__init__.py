"""Optional controllers on the leader. Each is imported and started on first use."""
