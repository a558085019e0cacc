"""The pipeline from a service to its running tasks and their endpoints."""
