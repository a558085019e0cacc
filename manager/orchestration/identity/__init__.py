"""Node membership, certificates, and call authorization."""
