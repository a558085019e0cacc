"""Containers, and faults in their engine. The docker and podman suites repeat these tests."""
