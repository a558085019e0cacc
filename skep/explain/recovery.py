"""Describes the state of a cluster that was restored from a backup."""

from __future__ import annotations

PAUSED_NOTICE = (
    "Backup schedules, retention, scheduled jobs and notifications are paused, because the old "
    "cluster may still be running. Once it is shut down for good, run: skep cluster resume"
)
