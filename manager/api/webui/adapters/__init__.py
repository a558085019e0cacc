"""Socket, TLS and HTTP adapters for the web UI."""
