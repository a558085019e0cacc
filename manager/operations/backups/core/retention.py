"""Selects the backups to retain, and lets only admins shorten a retention.

Retention counts backups, so there are two ways to shorten it: smaller counts, and more backups.
The counts in effect decrease only to what an admin has deployed. Backups count against an older
backup only as often as the schedule under which it was taken would have produced them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from zoneinfo import ZoneInfo

from msgspec.structs import astuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.backups import Backup, BackupSeries, BackupTrigger
from skep.domain.spec.backups import DEFAULT_RETENTION, DEFAULT_SCHEDULE, BackupPolicy, Retention
from skep.domain.spec.schedules import next_run_ns
from skep.manager.database.store.core.transaction import Transaction


def is_admin_request(tx: Transaction) -> bool:
    """Return whether an admin is the caller. A commit never is, even with a privileged grant."""
    caller = tx.caller
    return caller is None or not (caller.identity.role.is_limited or caller.delegation)


def get_minimum(series: BackupSeries) -> Retention:
    """Return the counts that only an admin can reduce."""
    applied = series.applied_policy
    return series.approved_keep or (applied and applied.keep) or Retention()


def merge(first: Retention, second: Retention) -> Retention:
    """Return the retention that selects every backup that either of two retentions selects."""
    counts = map(max, astuple(first), astuple(second))
    return Retention(**dict(zip(Retention.__struct_fields__, counts, strict=True)))


def apply_policy(tx: Transaction, series: BackupSeries, backups: Iterable[Backup]) -> None:
    """Put a series' policy into effect, except for a shorter retention that nobody has approved."""
    old, new = series.applied_policy, series.policy
    assert new is not None, series.id
    approved = series.approved_keep
    if old is not None:
        # The approved deploy may still be waiting, or may have been rolled back.
        if new.keep == approved or not series.volume:
            approved = None
        else:
            new = replace(new, keep=merge(new.keep or Retention(), old.keep or Retention()))
        if (old.schedule, old.timezone) != (new.schedule, new.timezone):
            former = BackupPolicy(schedule=old.schedule, timezone=old.timezone)
            for backup in backups:
                if backup.former_schedule is None:
                    tx.update(replace(backup, former_schedule=former))
    tx.update(replace(series, applied_policy=new, approved_keep=approved))


def select_protected(backups: Sequence[Backup], policy: BackupPolicy) -> set[str]:
    """Return the IDs of the backups that would be retained had nobody but admins added any.

    A former schedule applies until its last backup expires. `backups` must be sorted oldest first.
    """
    protected: set[str] = set()
    for schedule in {backup.former_schedule for backup in backups}:
        cron, zone = (schedule or policy).schedule, (schedule or policy).timezone
        counted, next_at_ns = list[Backup](), 0
        for backup in backups:
            if backup.trigger is BackupTrigger.ADMIN:
                counted.append(backup)
            elif backup.trigger is BackupTrigger.SCHEDULE and backup.taken_at_ns >= next_at_ns:
                counted.append(backup)
                next_at_ns = next_run_ns(cron or DEFAULT_SCHEDULE, zone, backup.taken_at_ns) or 0
        protected |= select_retained(counted, policy.keep or DEFAULT_RETENTION, zone)
    return protected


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
