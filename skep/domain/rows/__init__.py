"""The rows of the cluster database."""
