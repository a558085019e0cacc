"""Access to volumes, tasks and restic for backup jobs."""
