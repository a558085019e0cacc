"""API handlers for backup destinations."""

from __future__ import annotations

import asyncio
from collections import Counter

from skep.domain.base import replace
from skep.domain.messages.destinations import (
    BackupDestinationView,
    BackupUsage,
    GetBackupUsageResponse,
    ListBackupDestinationsRequest,
    ListBackupDestinationsResponse,
    SetBackupDestinationRequest,
)
from skep.domain.messages.peers import StoreJob
from skep.domain.rows.backups import Backup, BackupDestination, BackupSeries
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import IdempotencyRecord
from skep.errors import CallError, Code
from skep.explain.text import printable
from skep.manager.cluster.context import ApiContext
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.destinations import (
    build_destination,
    list_destinations,
    to_view,
)

# Each measurement counts toward the limit on exec sessions.
MEASUREMENTS_LIMIT = 8
NAME_LIMIT = 128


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
            tx.create(row)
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
    reports = await asyncio.gather(*(_measure(context, node, slots) for node in nodes))
    return GetBackupUsageResponse(entries=tuple(entry for report in reports for entry in report))


async def _measure(context: ApiContext, node: Node, slots: asyncio.Semaphore) -> list[BackupUsage]:
    from skep.manager.operations.backups.jobs import run_store_job

    try:
        async with slots:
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
