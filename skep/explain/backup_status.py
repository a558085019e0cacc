"""Status text and retention rules for backups, shared by the CLI and the web UI."""

from __future__ import annotations

import msgspec

from skep.domain.messages.catalog import ListBackupsResponse
from skep.domain.rows.backups import Backup, BackupHealth, BackupSeries
from skep.domain.spec.backups import DEFAULT_RETENTION, NODES_DESTINATION, Retention
from skep.domain.tasktext import join_text
from skep.explain.text import format_time, printable

KEY_ADVICE = "Store it outside the cluster. Without it, a lost cluster's backups cannot be read."


def describe_backup(backup: Backup) -> str:
    """Return the marks of a backup, such as "possibly inconsistent", or "ok"."""
    until_ns = backup.pinned_until_ns
    marks = (
        (f"unavailable ({backup.unavailable_reason})", bool(backup.unavailable_reason)),
        ("damaged", backup.is_corrupt),
        ("suspect", bool(backup.anomaly)),
        ("possibly inconsistent", backup.is_possibly_inconsistent),
        ("pinned", backup.is_pinned),
        (f"pinned until {format_time(until_ns)}", bool(until_ns) and not backup.is_pinned),
    )
    return ", ".join(mark for mark, is_set in marks if is_set) or "ok"


def describe_series(series: BackupSeries, health: BackupHealth) -> str:
    """Return the state of a series, such as "overdue", or "ok"."""
    states = (
        ("running", health.is_running),
        ("lost", health.is_lost),
        ("diverged", health.is_diverged),
        ("damaged", health.is_corrupt),
        ("failed", health.is_failed),
        ("overdue", health.is_overdue),
        ("unavailable", health.is_unavailable),
        ("suspect", bool(health.anomaly)),
        ("inactive", series.policy is None),
        ("no backup yet", health.last_good_at_ns is None),
        ("possibly inconsistent", health.is_possibly_inconsistent),
    )
    return next((state for state, is_set in states if is_set), "ok")


def list_warnings(catalog: ListBackupsResponse) -> list[str]:
    """Return the reasons why some data may not be recoverable."""
    warnings = []
    if catalog.is_paused:
        warnings.append("backups are paused; run 'skep cluster resume' to resume them")
    for series, health in zip(catalog.series, catalog.health, strict=True):
        if health.reason:
            parts = series.title, health.reason, series.error_detail
            warnings.append(printable(join_text(": ", filter(None, parts))))
    for gap in catalog.uncovered:
        name = f"{gap.name} of {gap.service}" if gap.service else gap.name
        warnings.append(printable(f"{name} is not covered: {gap.reason}"))
    if any(row.policy and row.policy.destination == NODES_DESTINATION for row in catalog.series):
        warnings.append(
            "backups on other nodes do not survive losing the cluster; see 'skep backup "
            "destination set'"
        )
    return warnings


def format_retention(keep: Retention | None) -> str:
    """Return retention rules in the form that `parse_retention` accepts."""
    rules = msgspec.structs.asdict(keep or DEFAULT_RETENTION).items()
    return ",".join(f"{name}={count}" for name, count in rules if count)


def parse_retention(text: str) -> Retention:
    """Parse a count, or rules such as "daily=7,weekly=4". Raise ValueError if one is invalid."""
    counts: dict[str, int] = {}
    for rule in (f"last={text}" if text.isdecimal() else text).split(","):
        name, _, count = rule.strip().partition("=")
        if name in counts or name not in Retention.__struct_fields__ or not count.isdecimal():
            raise ValueError(
                f"invalid or repeated rule '{rule}'; use a list such as daily=7,weekly=4 "
                f"with the rules {', '.join(Retention.__struct_fields__)}"
            )
        counts[name] = int(count)
    return Retention(**counts)
