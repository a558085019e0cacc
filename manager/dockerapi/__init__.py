"""Docker Engine's API for Swarm, answered by a manager."""
