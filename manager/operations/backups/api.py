"""Handlers for backups, their destinations, the backup policy and the recovery key."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

from skep.domain.base import replace
from skep.domain.messages.backup_policy import (
    BackupPolicyView,
    GetBackupSettingsRequest,
    RecoveryKeyView,
    SetBackupPolicyRequest,
)
from skep.domain.messages.catalog import (
    ListBackupsRequest,
    ListBackupsResponse,
    RunBackupRequest,
)
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.messages.destinations import (
    BackupDestinationView,
    BackupUsage,
    GetBackupUsageResponse,
    ListBackupDestinationsRequest,
    ListBackupDestinationsResponse,
    SetBackupDestinationRequest,
)
from skep.domain.messages.peers import StoreJob
from skep.domain.project import parse_volume
from skep.domain.rows.backups import (
    CLUSTER_SERIES,
    Backup,
    BackupDestination,
    BackupRun,
    BackupSeries,
    BackupTrigger,
    UncoveredData,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import IdempotencyRecord, Service, Volume
from skep.domain.rows.operations import ListOperationsResponse, Operation
from skep.domain.rows.users import User, UserRole
from skep.errors import CallError, Code, invalid_field
from skep.explain.text import printable
from skep.manager.cluster.context import ApiContext
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.core.authors import author_of, identify_caller
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import catalog, queue, runs
from skep.manager.operations.backups.core.admission import (
    confirm_key,
    describe_policy,
    remove_policy,
    require_key,
    set_policy,
)
from skep.manager.operations.backups.core.catalog import list_health
from skep.manager.operations.backups.core.coverage import Coverage
from skep.manager.operations.backups.core.destinations import (
    build_destination,
    list_destinations,
    to_view,
    why_unavailable,
)
from skep.manager.operations.backups.core.retention import is_admin_request
from skep.manager.operations.backups.core.series import sync_cluster, sync_volume
from skep.manager.operations.backups.core.settings import RECOVERY_KEY_BYTES, get_settings
from skep.manager.operations.backups.core.sources import check_copy
from skep.manager.operations.core.step import Step
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core.locks import Locks
from skep.manager.workloads.authorization.core.ownership import Owners, denied
from skep.manager.workloads.authorization.core.permissions import (
    limited_user,
)
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import uses
from skep.runtime.actor import run_concurrently

# Each measurement counts toward the limit on exec sessions.
MEASUREMENTS_LIMIT = 8
NAME_LIMIT = 128


async def list_backups(context: ApiContext, request: ListBackupsRequest) -> ListBackupsResponse:
    """Return the series and backups of the caller's stacks, and the data that is not covered."""
    view, user, ref = context.store.tables, context.user, parse_volume(request.ref)
    coverage, owners = Coverage(view), Owners(view)
    gaps: list[UncoveredData] = []
    rows: list[Volume | Service] = [*view.all(Volume), *view.all(Service)]
    async for row in with_pauses(context.env, rows):
        gaps += (gap for gap in coverage.find_gaps(row) if user is None or user.covers(gap.stack))
    series = {
        row.id: _redact(row, user)
        for row in view.all(BackupSeries)
        if ref in ("", row.id, row.volume, row.stack, row.service)
        and _is_visible(owners.stack_of(row), user)
    }
    health = [row for row in list_health(view, context.store.wall_ns) if row.series_id in series]
    visible = (
        replace(backup, unavailable_reason=why_unavailable(view, backup.repository))
        for backup in view.all(Backup)
        if backup.series_id in series
    )
    selected = (gap for gap in gaps if ref in ("", gap.name, gap.stack, gap.service))
    return ListBackupsResponse(
        series=tuple(series[row.series_id] for row in health),
        health=tuple(health),
        backups=tuple(sorted(visible, key=lambda backup: -backup.taken_at_ns)),
        uncovered=tuple(dict.fromkeys(selected)),
        is_paused=get_settings(view).is_paused,
    )


def _is_visible(stack: str | None, user: User | None) -> bool:
    return user is None or (not user.stacks if stack is None else user.covers(stack))


def _redact(series: BackupSeries, user: User | None) -> BackupSeries:
    if user is None:
        return series
    can_see = user.role is UserRole.DEPLOYER and series.volume and user.covers(series.service_stack)
    is_allowed = series.error_restriction is None or series.error_restriction.allows(user.covers)
    return series if can_see and is_allowed else replace(series, error_detail="")


def run_backup(
    tx: Transaction, request: RunBackupRequest, new_id: Callable[[], str]
) -> ListOperationsResponse:
    """Start the backups of a volume, a service's or stack's volumes, or everything.

    Returns:
        One operation for each copy of a volume, and the cluster's backup last.

    Raises:
        CallError: Nothing matches the request, or backups are paused.
    """
    _check_not_paused(tx)
    user, series_ids = limited_user(tx, tx.caller), []
    for volume in _select_volumes(tx, request.ref, user):
        for copy, series_id in sync_volume(tx, volume.name, new_id, unscheduled=True):
            if request.ref == volume.name or not copy.exclusion:
                if user is not None:
                    check_copy(tx, user, copy)
                series_ids.append(series_id)
    is_cluster = not request.ref or (request.ref == CLUSTER_SERIES and not series_ids)
    if user is None and get_settings(tx).policy is not None and (is_cluster or series_ids):
        # Until the cluster's backup lists the new backups, a disaster recovery cannot find them.
        sync_cluster(tx)
        series_ids.append(CLUSTER_SERIES)
    if not series_ids:
        raise failed_precondition(
            f"{request.ref or 'the cluster'} has nothing to back up: only volumes that a service "
            "outside a preview uses can be backed up; see 'skep backup status'"
        )
    operations = (_request(tx, series_id, request, new_id) for series_id in series_ids)
    return ListOperationsResponse(operations=tuple(operations))


def _request(
    tx: Transaction, series_id: str, request: RunBackupRequest, new_id: Callable[[], str]
) -> Operation:
    """Create a backup, or take over one that has not started and would save the same data."""
    queued = [row for row in queue.list_runs(tx, series_id) if not queue.is_running(row)]
    step: Step[BackupRun] = (
        Step(tx, queued[0].id, new_id)
        if queued
        else runs.enqueue(tx, catalog.get_series(tx, series_id), new_id)
    )
    if not step.state.requested_at_ns:
        step.write(author=author_of(tx))
    step.update(requested_at_ns=tx.now_ns, check=request.check or step.state.check)
    return step.operation


def _select_volumes(view: View, ref: str, user: User | None) -> list[Volume]:
    if (volume := view.named(Volume, parse_volume(ref))) is not None:
        return [volume]
    volumes = [row for row in view.all(Volume) if user is None or user.covers(row.stack)]
    if not ref:
        locks = user and Locks(Owners(view), user)
        # If all of them are locked, the caller's error names the lock.
        return [row for row in volumes if not (locks and locks.find(row))] or volumes
    services = [row for row in view.all(Service) if ref in (row.name, stack_name(view, row))]
    if not services and ref != CLUSTER_SERIES:
        if any(row.stack == ref for row in volumes):
            raise failed_precondition(
                f"stack {ref!r} has no services, and only volumes in use are backed up; deploy it "
                "first, or save a volume with 'skep volume export VOLUME FILE'"
            )
        raise CallError(Code.NOT_FOUND, f"volume, service or stack {ref[:100]!r} not found")
    return [
        row
        for row in volumes
        if any(
            service.name in row.anonymous.services
            if row.anonymous
            else uses(service.spec, row.name)
            for service in services
        )
    ]


def remove_backup(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a backup from the catalog. Its data is deleted in the background.

    Raises:
        CallError: The backup does not exist or is being restored, backups are paused, or only
            admins may delete it.
    """
    backup = find(tx, Backup, request.ref)
    if backup.trigger is not BackupTrigger.DEPLOYER and not is_admin_request(tx):
        raise denied(
            f"only admins may delete backup {backup.id}; deployers may delete only the backups "
            "that a deployer requested with 'skep backup run'"
        )
    _check_not_paused(tx)
    if backup.id in catalog.list_in_use(tx):
        raise failed_precondition(
            f"backup {backup.id} is being restored or verified; wait for that to finish"
        )
    catalog.remove(tx, backup)
    return RemoveResponse(id=backup.id, name=backup.id)


def _check_not_paused(view: View) -> None:
    if get_settings(view).is_paused:
        raise failed_precondition(
            "backups are paused because this cluster was restored; once the old cluster is shut "
            "down, run 'skep cluster resume'"
        )


async def set_backup_policy(
    context: ApiContext, request: SetBackupPolicyRequest
) -> BackupPolicyView:
    """Call `set_policy`, `remove_policy` or `confirm_key`, which document the errors."""
    entropy = context.env.rng.randbytes(RECOVERY_KEY_BYTES)

    def change(tx: Transaction, request: SetBackupPolicyRequest) -> BackupPolicyView:
        if request.confirm_key:
            if request.policy is not None:
                raise invalid_field("confirm_key", "cannot be combined with policy")
            return confirm_key(tx)
        if request.policy is None:
            return remove_policy(tx)
        return set_policy(tx, request.policy, entropy)

    response: BackupPolicyView = await context.mutate(change, request)
    return response


def get_backup_policy(context: ApiContext, request: GetBackupSettingsRequest) -> BackupPolicyView:
    """Return the policy."""
    return describe_policy(context.store.tables)


def get_recovery_key(context: ApiContext, request: GetBackupSettingsRequest) -> RecoveryKeyView:
    """Return the recovery key. Raise CallError if the cluster has none yet."""
    return RecoveryKeyView(recovery_key=require_key(context.store.tables))


async def set_backup_destination(
    context: ApiContext, request: SetBackupDestinationRequest
) -> BackupDestinationView:
    """Probe a destination and store it. Raises Rejected or CallError without changing anything."""
    probed = None
    warnings: tuple[str, ...] = ()
    if context.store.tables.get(IdempotencyRecord, request.request_id) is None:
        probed = build_destination(context.store.tables, request)
        if probed.endpoint is not None:
            from skep.manager.operations.backups.adapters.probes import probe_destination

            warnings = await probe_destination(probed, context.env.ids.new_id())

    def store(tx: Transaction, request: SetBackupDestinationRequest) -> BackupDestinationView:
        row = build_destination(tx, request)
        if row != probed:
            raise CallError(Code.ABORTED, f"destination {row.id} was changed concurrently; retry")
        row = replace(row, warnings=warnings)
        if tx.get(BackupDestination, row.id) is None:
            tx.create(replace(row, author=identify_caller(tx)))
        else:
            tx.update(row)
        return to_view(row)

    view: BackupDestinationView = await context.mutate(store, request)
    return view


def list_backup_destinations(
    context: ApiContext, request: ListBackupDestinationsRequest
) -> ListBackupDestinationsResponse:
    """Return the destinations without their credentials."""
    rows = list_destinations(context.store.tables)
    views = tuple(to_view(row, is_admin=context.user is None) for row in rows)
    return ListBackupDestinationsResponse(destinations=views)


async def get_backup_usage(
    context: ApiContext, request: ListBackupDestinationsRequest
) -> GetBackupUsageResponse:
    """Query the nodes that store backups for their usage."""
    view = context.store.tables
    node_ids = {backup.repository.node_id for backup in view.all(Backup)}
    node_ids |= {row.repository.node_id for row in view.all(BackupSeries) if row.repository}
    nodes = sorted((row for row in view.all(Node) if row.id in node_ids), key=lambda row: row.name)
    slots = asyncio.Semaphore(MEASUREMENTS_LIMIT)
    reports = {node.id: list[BackupUsage]() for node in nodes}

    async def measure(node: Node) -> None:
        async with slots:
            reports[node.id] = await _measure(context, node)

    await run_concurrently(context.env, "backups/usage", map(measure, nodes))
    return GetBackupUsageResponse(entries=tuple(row for rows in reports.values() for row in rows))


async def _measure(context: ApiContext, node: Node) -> list[BackupUsage]:
    from skep.manager.operations.backups.jobs import run_store_job

    try:
        usage = await run_store_job(context.execs, node.id, StoreJob())
    except CallError as error:
        return [BackupUsage(node=node.name, problem=error.message)]
    used = Counter(usage.used_bytes)
    stacks = (
        BackupUsage(
            node=node.name,
            stack=printable(directory.rpartition("/")[2][:NAME_LIMIT]),
            used_bytes=used_bytes,
            limit_bytes=usage.stack_limit_bytes,
        )
        for directory, used_bytes in used.most_common()
        if directory
    )
    total = BackupUsage(node=node.name, used_bytes=used.total(), limit_bytes=usage.limit_bytes)
    return [total, *stacks]
