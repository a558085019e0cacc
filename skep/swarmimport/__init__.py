"""Import a running Docker Swarm by converting its services to stack files."""
