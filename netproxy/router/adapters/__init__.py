"""Network and file I/O for the ingress router's configuration."""
