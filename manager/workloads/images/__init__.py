"""The built-in registry, image digests, and the replication of images between nodes."""
