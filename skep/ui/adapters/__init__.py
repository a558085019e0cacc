"""HTTP and WebSocket adapters for the web UI."""
