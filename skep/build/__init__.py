"""Build images on the user's machine and push them to the cluster."""
