"""I/O adapters for the client: gRPC, TLS, files, and a background thread."""
