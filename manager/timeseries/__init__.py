"""The history of what tasks, nodes and ports use and do."""
