"""`skep backup ls`, `status`, `run` and `rm`."""

from __future__ import annotations

from typing import NamedTuple

from skep.cli.cluster import session
from skep.cli.cluster.deletion import confirm
from skep.cli.errors import Exit, Failure
from skep.cli.parser.backups import BackupListOptions, BackupRemoveOptions, BackupRunOptions
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster, FailedPrecondition
from skep.domain.base import SECOND_NS
from skep.domain.messages.catalog import ListBackupsResponse
from skep.domain.rows.backups import Backup, BackupHealth, BackupSeries
from skep.domain.spec.backups import NODES_DESTINATION, BackupPolicy
from skep.explain.text import (
    ago,
    data_size,
    format_time,
    pluralize,
    printable,
    short_id,
    to_seconds,
)
from skep.listing.fields import Field, Fields


class _BackupRow(NamedTuple):
    backup: Backup
    series: BackupSeries


class _SeriesRow(NamedTuple):
    series: BackupSeries
    health: BackupHealth

    @property
    def policy(self) -> BackupPolicy:
        return self.series.policy or BackupPolicy()


def _format_time(at_s: float | None) -> str:
    return format_time(int(at_s * SECOND_NS)) if at_s else ""


def _describe_backup(backup: Backup) -> str:
    marks = (
        (f"unavailable ({backup.unavailable_reason})", bool(backup.unavailable_reason)),
        ("damaged", backup.is_damaged),
        ("possibly inconsistent", backup.is_possibly_inconsistent),
        ("pinned", backup.is_pinned),
    )
    return ", ".join(mark for mark, is_set in marks if is_set) or "ok"


def _describe_series(row: _SeriesRow) -> str:
    states = (
        ("running", row.series.run is not None),
        ("damaged", row.health.is_damaged),
        ("failed", row.health.is_failed),
        ("overdue", row.health.is_overdue),
        ("unavailable", row.health.is_unavailable),
        ("inactive", row.series.policy is None),
        ("no backup yet", row.health.last_good_at_ns is None),
    )
    return next((state for state, is_set in states if is_set), "ok")


_BACKUP_FIELDS: Fields[_BackupRow] = (
    Field("id", "ID", lambda row: row.backup.id),
    Field("volume", "VOLUME", lambda row: row.series.volume, lambda name: name or "(cluster)"),
    Field("slot", "SLOT", lambda row: row.series.slot, lambda slot: str(slot or "")),
    Field("taken", "TAKEN", lambda row: to_seconds(row.backup.taken_at_ns), _format_time),
    Field("kind", "KIND", lambda row: row.backup.kind.value),
    Field("size_bytes", "SIZE", lambda row: row.backup.size_bytes, data_size),
    Field("destination", "DESTINATION", lambda row: row.backup.repository.destination),
    Field("status", "STATUS", lambda row: _describe_backup(row.backup)),
    Field("stack", "", lambda row: row.series.stack),
    Field("repository", "", lambda row: row.backup.repository.path),
    Field("node_id", "", lambda row: row.backup.repository.node_id),
    Field("snapshot", "", lambda row: row.backup.snapshot_id),
)

_SERIES_FIELDS: Fields[_SeriesRow] = (
    Field("id", "", lambda row: row.series.id),
    Field("volume", "VOLUME", lambda row: row.series.volume, lambda name: name or "(cluster)"),
    Field("node", "NODE", lambda row: row.series.node_name),
    Field("schedule", "SCHEDULE", lambda row: row.policy.schedule),
    Field("destination", "DESTINATION", lambda row: row.policy.destination),
    Field(
        "latest",
        "LATEST",
        lambda row: to_seconds(row.health.last_good_at_ns),
        lambda at_s: ago(at_s) if at_s else "",
    ),
    Field("next", "NEXT", lambda row: to_seconds(row.series.next_at_ns or None), _format_time),
    Field("status", "STATUS", _describe_series),
    Field("error", "", lambda row: row.health.reason),
)


@session.on_cluster
async def ls(cluster: Cluster, options: BackupListOptions) -> None:
    """List backups, latest first."""
    catalog = await cluster.backups.list(options.name, allow_stale=options.stale)
    series = {row.id: row for row in catalog.series}
    show(
        [_BackupRow(row, series[row.series_id]) for row in catalog.backups], _BACKUP_FIELDS, options
    )
    if not options.quiet:
        _warn(catalog)


@session.on_cluster
async def status(cluster: Cluster, options: BackupListOptions) -> None:
    """Display the schedule and health of each series."""
    catalog = await cluster.backups.list(options.name, allow_stale=options.stale)
    show(list(map(_SeriesRow, catalog.series, catalog.health)), _SERIES_FIELDS, options)
    if not options.quiet:
        _warn(catalog)


@session.on_cluster
async def run(cluster: Cluster, options: BackupRunOptions) -> None:
    """Start backups, and wait until they are verified."""
    started = await cluster.backups.start(options.name, check=options.check)
    output.note(f"started {pluralize(len(started.series_ids), 'backup')}")
    if options.detach:
        return
    try:
        backups = await cluster.backups.wait(started)
    except FailedPrecondition as error:
        raise Failure("; ".join(map(printable, error.message.splitlines()))) from None
    titles = {row.id: row.title for row in (await cluster.backups.list()).series}
    for backup in backups:
        details = f"{data_size(backup.size_bytes)}, {_describe_backup(backup)}"
        print(f"backed up {titles[backup.series_id]} as {short_id(backup.id)} ({details})")
    _warn(await cluster.backups.list(options.name))


@session.on_cluster
async def rm(cluster: Cluster, options: BackupRemoveOptions) -> None:
    """Delete backups."""
    backups = (await cluster.backups.list()).backups
    selected = {}
    for ref in options.refs:
        matches = [backup for backup in backups if ref and backup.id.startswith(ref)]
        if len(matches) != 1:
            problem = "is ambiguous" if matches else "not found"
            raise Failure(f"backup {ref!r} {problem}; see 'skep backup ls'", Exit.USAGE)
        selected[matches[0].id] = ref
    if not options.force:
        confirm(f"Permanently delete {pluralize(len(selected), 'backup')}?")
    for backup_id, ref in selected.items():
        await cluster.backups.remove(backup_id)
        print(ref)


def _warn(catalog: ListBackupsResponse) -> None:
    if catalog.is_paused:
        output.warn("backups are paused; run 'skep cluster resume' to resume them")
    for series, health in zip(catalog.series, catalog.health, strict=True):
        if health.reason:
            parts = series.title, health.reason, series.error_detail
            output.warn(printable(": ".join(filter(None, parts))))
    for gap in catalog.uncovered:
        name = f"{gap.name} of {gap.service}" if gap.service else gap.name
        output.warn(printable(f"{name} is not covered: {gap.reason}"))
    if any(row.policy and row.policy.destination == NODES_DESTINATION for row in catalog.series):
        output.warn(
            "backups on other nodes do not survive losing the cluster; see 'skep backup "
            "destination add'"
        )
