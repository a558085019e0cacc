"""User-defined specs of services, stacks, networks, volumes, configs and secrets."""
