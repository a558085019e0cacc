"""Selects the backups that a retention policy retains."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from zoneinfo import ZoneInfo

from skep.domain.base import SECOND_NS
from skep.domain.rows.backups import Backup, BackupPart
from skep.domain.spec.backups import Retention

BASELINES_LIMIT = 10
"""Maximum number of baselines in a series, which bounds a volume whose mounts keep changing."""


def find_baselines(backups: Iterable[Backup]) -> dict[BackupPart, Backup]:
    """Return the latest backup that has each part, with which the next such backup is compared."""
    baselines: dict[BackupPart, Backup] = {}
    for backup in sorted(backups, key=lambda backup: backup.taken_at_ns, reverse=True):
        if len({row.id for row in baselines.values()}) < BASELINES_LIMIT:
            baselines = dict.fromkeys(backup.part_sizes, backup) | baselines
    return baselines


def select_retained(backups: Iterable[Backup], keep: Retention, timezone: str) -> set[str]:
    """Return the IDs of the backups that `keep` selects, always including the latest one."""
    latest_first = sorted(backups, key=lambda backup: backup.taken_at_ns, reverse=True)
    retained = {backup.id for backup in latest_first[: max(keep.last, 1)]}
    zone = ZoneInfo(timezone)
    rules = (
        (keep.hourly, "%F %H %z"),
        (keep.daily, "%F"),
        (keep.weekly, "%G %V"),
        (keep.monthly, "%Y %m"),
        (keep.yearly, "%Y"),
    )
    for count, period_format in rules:
        periods: dict[str, str] = {}
        for backup in latest_first:
            if len(periods) >= count:
                break
            taken_at = datetime.fromtimestamp(backup.taken_at_ns // SECOND_NS, zone)
            periods.setdefault(taken_at.strftime(period_format), backup.id)
        retained.update(periods.values())
    return retained
