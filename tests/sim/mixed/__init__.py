"""One scenario that runs the workloads of all features in the same cluster."""
