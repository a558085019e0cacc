"""Configure this machine's node: files, users, systemd units and the manager."""
