"""Stream handshakes, call multiplexing, and common errors."""
