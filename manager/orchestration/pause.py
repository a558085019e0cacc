"""The pause that follows a cluster restore; see `BackupSettings.is_paused`."""

from __future__ import annotations

from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.manager.database.store.core.tables import View


def is_cluster_paused(view: View) -> bool:
    """Return whether schedules are paused because the old cluster may still be running."""
    settings = view.get(BackupSettings, SETTINGS_ID)
    return settings is not None and settings.is_paused
