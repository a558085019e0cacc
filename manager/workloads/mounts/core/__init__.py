"""Plans the volumes, host paths and project files of deploys, updates, rollbacks and removals."""
