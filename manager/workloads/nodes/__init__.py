"""Changes to nodes and to the settings of the cluster."""
