"""Scheduled backups of volumes and of the cluster."""
