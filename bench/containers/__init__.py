"""Container benchmarks on three nodes: Skep with the Docker engine compared with Docker Swarm."""
