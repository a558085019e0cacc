"""TLS certificates for the ingress router's hosts, ordered by the leader."""
