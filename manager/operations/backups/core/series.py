"""Assigns a series to each copy of a volume, and keeps its policy and due times up to date.

A series follows its copy: by slot when the copy moves or is restored, and by node when its service
is renamed. It never passes to another stack.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.backups import CLUSTER_SERIES, Backup, BackupSeries
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Volume
from skep.domain.spec.backups import BackupPolicy
from skep.domain.spec.schedules import next_run_ns
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import catalog, queue
from skep.manager.operations.backups.core.coverage import Coverage, VolumeCopy, resolve_policy
from skep.manager.operations.backups.core.destinations import is_lost
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.orchestration.services.revisions import stack_name

# A backup is overdue when the next one is due, within these bounds.
MIN_GRACE_NS = 15 * 60 * SECOND_NS
MAX_GRACE_NS = 6 * 3600 * SECOND_NS

_MATCHES: tuple[Callable[[BackupSeries, VolumeCopy], bool], ...] = (
    lambda row, copy: (row.service, row.slot) in copy.slots and row.node_name == copy.node_name,
    lambda row, copy: (row.service, row.slot) in copy.slots and row.slot > 0,
    lambda row, copy: row.node_name == copy.node_name,
    lambda row, copy: row.slot > 0 and any(slot == row.slot for _, slot in copy.slots),
)


def list_series(view: View, volume_name: str) -> list[BackupSeries]:
    """Return the series of a volume, oldest first. The name "" selects the cluster's series."""
    rows = (row for row in view.all(BackupSeries) if row.volume == volume_name)
    return sorted(rows, key=lambda row: (row.created_at_ns, row.id))


def match_copies(view: View, volume_name: str) -> list[tuple[VolumeCopy, BackupSeries | None]]:
    """Return each copy of a volume with its series, if it has one."""
    volume = view.named(Volume, volume_name)
    copies = [] if volume is None else Coverage(view).list_copies(volume)
    if not copies:
        return []
    stacks = copies[0].volume.stack, stack_name(view, copies[0].service)
    free = [
        row for row in list_series(view, volume_name) if (row.stack, row.service_stack) == stacks
    ]
    matched: dict[int, BackupSeries] = {}
    for matches in _MATCHES:
        for index, copy in enumerate(copies):
            if index not in matched and (row := next((r for r in free if matches(r, copy)), None)):
                matched[index] = row
                free.remove(row)
    return [(copy, matched.get(index)) for index, copy in enumerate(copies)]


def find_copy(view: View, series: BackupSeries) -> VolumeCopy | None:
    """Return the copy that a series backs up, if a service still uses it."""
    pairs = match_copies(view, series.volume)
    return next((copy for copy, row in pairs if row is not None and row.id == series.id), None)


def sync_volume(
    tx: Transaction, volume_name: str, new_id: Callable[[], str], *, unscheduled: bool = False
) -> list[tuple[VolumeCopy, str]]:
    """Create, update and retire the series of a volume. Return each copy with its series ID.

    A copy without a schedule gets a new series only if `unscheduled` is set.
    """
    active = []
    for copy, row in match_copies(tx, volume_name):
        if row is not None or copy.policy.schedule or unscheduled:
            series = _follow(tx, row or BackupSeries(id=new_id()), copy)
            _save(tx, _apply_policy(tx, series, copy.policy))
            active.append((copy, series.id))
    _tidy(tx, volume_name, [series_id for _, series_id in active])
    return active


def sync_cluster(tx: Transaction) -> None:
    """Create, update or retire the series of the cluster's database and images."""
    policy = get_settings(tx).policy
    if policy is not None:
        policy = resolve_policy(policy, None)
        before = tx.get(BackupSeries, CLUSTER_SERIES) or BackupSeries(id=CLUSTER_SERIES)
        series = _apply_policy(tx, before, policy)
        if before.policy is None or before.policy.destination != policy.destination:
            # The recovery key is useless until the destination has a backup of the cluster.
            series = replace(series, due_at_ns=tx.now_ns, failures=0)
        _save(tx, series)
    _tidy(tx, "", [] if policy is None else [CLUSTER_SERIES])


def _follow(tx: Transaction, series: BackupSeries, copy: VolumeCopy) -> BackupSeries:
    if series.volume and not copy.is_lost and _has_lost_data(tx, series, copy):
        catalog.pin_latest(tx, series.id)
        series = replace(series, is_copy_succeeded=False)
    elif copy.volume.is_moved and series.node_id and copy.node_id not in (None, series.node_id):
        series = replace(series, is_copy_succeeded=True)
    store_id = None if series.repository is None else series.repository.node_id
    if store_id is not None and store_id == copy.node_id != series.node_id:
        # The volume has moved to the node that stores its backups, which no longer protect it.
        series = catalog.schedule_replacement(series, tx.now_ns)
    slots = [slot for name, slot in copy.slots if name == copy.service.name]
    return replace(
        series,
        volume=copy.volume.name,
        volume_id=copy.volume.id,
        project_path=copy.volume.project_path,
        stack=copy.volume.stack,
        service=copy.service.name,
        service_stack=stack_name(tx, copy.service),
        slot=series.slot if series.slot in slots else min(slots, default=0),
        node_id=copy.node_id,
        node_name=copy.node_name,
        is_lost=copy.is_lost,
    )


def _has_lost_data(view: View, series: BackupSeries, copy: VolumeCopy) -> bool:
    """Return whether a copy may have started empty since the series last saw it."""
    record = (
        copy.volume.ledger.confirmed_on(copy.node_id) if series.is_lost and copy.node_id else None
    )
    latest = catalog.find_latest_good(view, series.id) if record else None
    if record and latest and record.id and record.id == latest.copy_id:
        return False  # The same copy is back, for example because its disk was mounted late.
    if series.is_lost or series.volume_id != copy.volume.id:
        return True
    if series.node_id is None or series.node_id == copy.node_id:
        return False
    node = view.get(Node, series.node_id)
    return node is None or node.state is NodeState.DOWN


def _apply_policy(tx: Transaction, series: BackupSeries, policy: BackupPolicy) -> BackupSeries:
    """Set a series' policy, and make a run due if its time has come. Missed runs are merged."""
    old = series.policy or BackupPolicy()
    series = replace(series, policy=policy)
    if not policy.schedule:
        due_at_ns = 0 if series.volume else series.due_at_ns
        return replace(series, next_at_ns=0, due_at_ns=due_at_ns, overdue_at_ns=0)
    is_due = 0 < series.next_at_ns <= tx.now_ns
    if get_settings(tx).is_paused:
        series, is_due = replace(series, overdue_at_ns=0), False
    if not is_due and (old.schedule, old.timezone) == (policy.schedule, policy.timezone):
        return series
    next_at_ns = next_run_ns(policy.schedule, policy.timezone, tx.now_ns) or 0
    if is_due:
        grace_ns = min(max(next_at_ns - tx.now_ns, MIN_GRACE_NS), MAX_GRACE_NS)
        series = replace(series, overdue_at_ns=series.overdue_at_ns or tx.now_ns + grace_ns)
        # Runs that take longer than the interval would otherwise follow each other without a break.
        if not (series.due_at_ns and queue.has_running(tx, series.id)):
            due_at_ns = min(series.due_at_ns or tx.now_ns, tx.now_ns)
            series = replace(series, due_at_ns=due_at_ns, failures=0)
    return replace(series, next_at_ns=next_at_ns)


def _tidy(tx: Transaction, volume_name: str, active_ids: Sequence[str]) -> None:
    """Retire the series that have no copy, and remove the backups that were lost with a node."""
    for series_id in [row.id for row in list_series(tx, volume_name)]:
        backups = catalog.list_backups(tx, series_id)
        lost = [row for row in backups if is_lost(tx, row.repository)]
        for backup in lost[: catalog.REMOVALS_LIMIT]:
            tx.remove(Backup, backup.id)
        series = catalog.get_series(tx, series_id)
        if lost and lost[-1] is backups[-1]:
            error = "the latest backups were stored on a node that has been removed"
            series = replace(
                catalog.schedule_replacement(series, tx.now_ns), error=error, error_detail=""
            )
            tx.update(series)
        if series_id in active_ids:
            continue
        if backups or series.garbage or series.is_cleaning or queue.list_runs(tx, series_id):
            unscheduled = replace(series, next_at_ns=0, due_at_ns=0, overdue_at_ns=0)
            _save(tx, replace(unscheduled, policy=None))
        else:
            tx.remove(BackupSeries, series_id)


def _save(tx: Transaction, series: BackupSeries) -> None:
    stored = tx.get(BackupSeries, series.id)
    if stored is None:
        tx.create(series)
    elif stored != series:
        tx.update(series)
