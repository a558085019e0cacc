"""Scale test with many simulated workers on one machine. See `bench.swarm.__main__`."""
