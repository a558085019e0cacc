"""Building images on the user's machine, and sending them to the cluster."""
