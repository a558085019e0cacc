"""Resource usage of installed nodes, on the machines of deploy/test-machines."""
