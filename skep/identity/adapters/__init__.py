"""Identity storage on disk, and TLS configuration."""
