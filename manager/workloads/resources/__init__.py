"""Networks, volumes, configs, secrets, quotas and the status of services."""
