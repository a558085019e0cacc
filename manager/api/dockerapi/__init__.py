"""The Swarm subset of the Docker Engine API, served by a manager."""
