"""The Swarm part of the Docker Engine API, served by a manager."""
