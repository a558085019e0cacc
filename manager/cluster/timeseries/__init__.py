"""Time-series storage for the metrics of tasks, nodes and ports."""
