"""Deletes the data of expired and failed backups, and finds corrupt backups."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from skep.domain.base import replace
from skep.domain.rows.backups import (
    Backup,
    BackupDestination,
    BackupGarbage,
    BackupSeries,
    RepositoryLocation,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.tasktext import Text
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.context import BackupContext
from skep.manager.operations.backups.core import catalog
from skep.manager.operations.backups.core.destinations import is_lost
from skep.manager.operations.backups.core.runs import ERROR_LIMIT, BackupFailed, RepositoryDamaged
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.core import claims


def why_cleanup_waits(view: View, series_id: str) -> str:
    """Return why no data of a series may be deleted now, or ""."""
    if get_settings(view).is_paused:
        return "backups are paused"
    if _may_have_newer_backups(view, catalog.get_series(view, series_id)):
        return "a node is ahead of the managers"
    # Cleanups claim nothing, and are safe to interrupt. They give way instead of failing.
    garbage = catalog.get_series(view, series_id).garbage
    node_ids = {entry.repository.node_id for entry in garbage}
    if any(node_id and claims.is_taken(view, claims.on_node(node_id)) for node_id in node_ids):
        return "a node that stores the data is out of service"
    # Pruning rewrites data that other snapshots use, and readers take no lock.
    in_use = (view.get(Backup, backup_id) for backup_id in catalog.list_in_use(view))
    is_read = any(backup is not None and backup.series_id == series_id for backup in in_use)
    return "a backup is being restored" if is_read else ""


def _may_have_newer_backups(view: View, series: BackupSeries) -> bool:
    """Return whether a series may have backups that the catalog has lost in a revert."""
    ahead = {node.id for node in view.all(Node) if node.is_ahead}
    volume = view.named(Volume, series.volume)
    node_ids = {place.node_id for place in volume.ledger.usable} if volume else set()
    node_ids.update(filter(None, (entry.repository.node_id for entry in series.garbage)))
    # The cluster's own backups, and those of shared volumes, belong to no node.
    is_located = volume and volume.ledger.usable and not volume.ledger.losses
    return bool(ahead & node_ids if is_located else ahead)


async def clean_up(context: BackupContext, series_id: str) -> bool:
    """Delete the garbage of a series. Return False if that failed."""
    why_wait = partial(why_cleanup_waits, context.view, series_id)
    done = list[BackupGarbage]()
    error: Text = ""
    for garbage in catalog.get_series(context.view, series_id).garbage:
        try:
            await context.supervise(_delete(context, series_id, garbage), why_wait)
            done.append(garbage)
        except RepositoryDamaged:
            # restic does not prune a corrupt repository, however often it is retried.
            await _abandon(context, series_id, garbage.repository)
            done.append(garbage)
        except BackupFailed as failure:
            error = "" if why_wait() else "old backup data could not be deleted: " + failure.message

    def record(tx: Transaction) -> None:
        if (series := tx.get(BackupSeries, series_id)) is not None:
            remaining = tuple(garbage for garbage in series.garbage if garbage not in done)
            tx.update(replace(series, garbage=remaining, cleanup_error=error[:ERROR_LIMIT]))

    await context.commit(record)
    return not error


async def _abandon(context: BackupContext, series_id: str, location: RepositoryLocation) -> None:
    def write(tx: Transaction) -> None:
        backups = catalog.list_backups(tx, series_id)
        has_good = any(row.repository == location and not row.is_corrupt for row in backups)
        if has_good and location not in catalog.get_series(tx, series_id).abandoned:
            catalog.abandon_repository(tx, series_id, location)

    await context.commit(write)


async def _delete(context: BackupContext, series_id: str, garbage: BackupGarbage) -> None:
    location = garbage.repository
    if location.node_id is not None:
        if is_lost(context.view, location):
            return
        backups = await context.commit(lambda tx: catalog.list_backups(tx, series_id))
        if all(backup.repository != location for backup in backups):
            await context.backend.delete_from_node(location.node_id, location)
            return
    elif context.view.get(BackupDestination, location.destination) is None:
        return
    snapshots = await context.backend.list_snapshots(location)
    # A deposed leader does not know the latest backups. This blocks unless it still has a quorum.
    backups = await context.commit(lambda tx: catalog.list_backups(tx, series_id))
    retained = {snapshot_id for backup in backups for snapshot_id in backup.snapshot_ids}
    # After a restore or a revert, the repository may have good backups that the catalog has lost.
    # An unknown snapshot is therefore deleted only if it was written since.
    unused = [
        snapshot_id
        for snapshot_id, tags in snapshots.items()
        if snapshot_id not in retained
        and (snapshot_id in garbage.snapshot_ids or _is_from(context.run_prefix, tags))
    ]
    await context.backend.forget(location, unused)


def _is_from(run_prefix: str, tags: Iterable[str]) -> bool:
    return any(tag.startswith(run_prefix) for tag in tags)


async def find_damage(
    context: BackupContext, series_id: str, location: RepositoryLocation, *, read_data: bool
) -> int:
    """Mark the backups in a repository that are missing or, with `read_data`, corrupt.

    Returns:
        The number of newly marked backups.

    Raises:
        BackupFailed: The repository cannot be read.
    """
    backend, count = context.backend, 0
    rows = catalog.list_backups(context.view, series_id)
    backups = [
        row for row in rows if row.repository == location and (read_data or not row.is_corrupt)
    ]
    if not backups:
        return 0
    try:
        listed = set(await backend.list_snapshots(location))
        if not all(listed.issuperset(row.snapshot_ids) for row in backups):
            await context.commit(lambda tx: catalog.drop_stale(tx, series_id, location, listed))
            backups = [row for row in backups if context.view.get(Backup, row.id)]
        intact = listed if not read_data or await backend.is_intact(location) else set()
    except RepositoryDamaged:
        intact = set()
    for backup in backups:
        try:
            for snapshot_id in backup.snapshot_ids:
                if snapshot_id not in intact:
                    await backend.read_back(location, snapshot_id)
                    intact.add(snapshot_id)
        except RepositoryDamaged:
            await context.commit(partial(catalog.mark_damaged, backup_id=backup.id))
            count += not backup.is_corrupt
        else:
            if backup.is_corrupt:
                await context.commit(partial(catalog.mark_intact, backup_id=backup.id))
    return count
