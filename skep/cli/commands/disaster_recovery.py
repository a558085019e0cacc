"""Reads the backup for a new cluster, follows its recovery, and implements `cluster resume`."""

from __future__ import annotations

import asyncio
import re
import time
from datetime import datetime

from skep.cli.cluster import operation_wait, restore_wait, service_wait, session
from skep.cli.commands import cluster_backup
from skep.cli.commands.logs import parse_at
from skep.cli.errors import Exit, Failure
from skep.cli.parser.disaster_recovery import RecoveryOptions, ResumeOptions
from skep.cli.terminal import output, passphrase
from skep.client import Cluster
from skep.domain.base import SECOND_NS
from skep.domain.messages.backups import Repository
from skep.domain.rows.backups import CLUSTER_REPOSITORY, Backup, BackupSeries
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
)
from skep.domain.rows.problems import Phase
from skep.explain.recovery import PAUSED_NOTICE
from skep.explain.text import printable
from skep.manager.database.store.core.command import Database
from skep.manager.operations.recovery.core.database import (
    ClusterBackup,
    list_active_nodes,
    resolve_destination,
)

# New machines must pull every image.
START_TIMEOUT_S = 1800.0
CONTINUE = "skep cluster restore"


def is_destination(source: str) -> bool:
    """Return whether a backup is given as a URL rather than as a file."""
    return re.match("s3:|sftp:|https?://", source) is not None


def load(source: str, options: RecoveryOptions) -> ClusterBackup:
    """Read and validate a backup without writing anything. Raises Failure or OperationError."""
    if not is_destination(source):
        reject_destination_flags(options)
        return ClusterBackup(cluster_backup.load(source, options.key_file)[1])
    from skep.cli.spec.destinations import read_credentials, read_endpoint
    from skep.machine.recovery import check_worker_access, fetch_database

    _check_node_count(options.nodes)
    at_ns = parse_at(options.at, time.time_ns())
    endpoint, credentials = read_endpoint(source, options)
    key = passphrase.read_existing(options.key_file, question="Recovery key: ").strip()
    repository = Repository(
        path=CLUSTER_REPOSITORY, password=key, endpoint=endpoint, credentials=credentials
    )
    output.note("reading the cluster's backup")
    path, database = asyncio.run(fetch_database(repository, at_ns, output.warn))
    destination = resolve_destination(database.tables, repository, None)
    if options.worker_credentials is not None:
        worker = read_credentials(options.worker_credentials, destination.worker_credentials.user)
        destination = resolve_destination(database.tables, repository, worker)
    asyncio.run(check_worker_access(database, destination, key))
    _print_contents(database)
    count = options.nodes or len(list_active_nodes(database.tables)) or 1
    return ClusterBackup(database, destination, path, count, is_time_chosen=at_ns is not None)


def reject_destination_flags(options: RecoveryOptions) -> None:
    """Raise Failure if a flag is set that applies only to a restore from a destination."""
    values = {
        "--at": options.at,
        "--credentials": options.credentials,
        "--worker-credentials": options.worker_credentials,
        "--region": options.region,
        "--ca-file": options.ca_file,
        "--host-key": options.host_key,
        "--nodes": options.nodes,
    }
    for flag, value in values.items():
        if value not in (None, ""):
            raise Failure(f"{flag} applies only when restoring from a URL", Exit.USAGE)


def _check_node_count(nodes: int | None) -> None:
    if nodes == 0:
        raise Failure("--nodes must be at least 1", Exit.USAGE)


def _print_contents(database: Database) -> None:
    view = database.tables
    print(f"Restoring the cluster as of {_format_time(database.wall_ns)}.")
    print(f"  nodes: {', '.join(sorted(node.name for node in list_active_nodes(view)))}")
    backups = sorted(view.all(Backup), key=lambda row: row.taken_at_ns)
    latest = {r.series_id: r for r in backups if not (r.repository.node_id or r.is_corrupt)}
    for series in sorted(view.all(BackupSeries), key=lambda row: (row.volume, row.slot)):
        if (row := latest.get(series.id)) and (volume := view.get(Volume, series.volume_id)):
            note = ", possibly inconsistent" if row.is_possibly_inconsistent else ""
            print(
                f"  volume {volume.display_name}: backup of {_format_time(row.taken_at_ns)}{note}"
            )


def _format_time(time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns / SECOND_NS).astimezone():%Y-%m-%d %H:%M:%S %z}"


async def follow_if_restored(cluster: Cluster, restored: ClusterBackup | None) -> None:
    """Follow a recovery that this `skep init`, or an interrupted one, has started."""
    is_new = restored is not None and restored.destination is not None
    if is_new or ((await cluster.info()).is_paused and await _list_recoveries(cluster)):
        await follow(cluster)


async def _list_recoveries(cluster: Cluster, *, include_finished: bool = False) -> list[Operation]:
    operations = await cluster.operations.list(include_finished=include_finished)
    return [operation for operation in operations if operation.kind is OperationKind.RECOVERY]


async def follow(cluster: Cluster, *, detach: bool = False) -> None:
    """Wait until the data is back and the services are running.

    Raises:
        Failure: Data is missing, or a service does not start.
        OperationFailed: The recovery was canceled.
    """
    print(
        f"\nThe restore runs in the cluster. To follow it again later, run: {CONTINUE}", flush=True
    )
    is_paused = (await cluster.info()).is_paused
    *_, operation = await _list_recoveries(cluster, include_finished=True)
    try:
        if detach:
            print(operation.id)
        else:
            await operation_wait.follow(cluster, operation, on_change=_stop_at_problems)
            with restore_wait.after_restore():
                await _wait_for_services(cluster)
            print("The cluster has been restored.")
    finally:
        print_notices(is_paused=is_paused)


def _stop_at_problems(operation: Operation) -> None:
    """Raise Failure if a recovery can continue only after a user has resolved its problems."""
    if operation.recovery is not None and operation.recovery.problems:
        for problem in operation.recovery.problems:
            output.warn(printable(problem))
        raise Failure(f"the restore is incomplete; to retry, run: {CONTINUE}", Exit.ERROR)


async def _wait_for_services(cluster: Cluster) -> None:
    revisions, views = {}, await cluster.services.list()
    leaving = await restore_wait.find_leaving(cluster, [view.service for view in views])
    for view in views:
        service = view.service
        if not service.spec.mode.is_job:
            if service.name not in leaving:
                revisions[service.id] = service.revision
        elif view.phase is Phase.GAVE_UP and service.latest_run is not None:
            output.warn(
                f"job {service.name} is not run again: {printable(service.latest_run.message)}"
            )
    if revisions:
        await service_wait.converge(cluster, revisions, service_wait.WaitLimits(START_TIMEOUT_S))


def print_notices(*, is_paused: bool) -> None:
    """Print what an admin must do after any restore."""
    print(
        "\nThe old cluster's certificates and join tokens no longer work. Issue a new certificate "
        "for each user in 'skep user ls' with: skep user rotate NAME"
    )
    if is_paused:
        print(PAUSED_NOTICE)


async def retry(cluster: Cluster, nodes: int | None, *, detach: bool) -> None:
    """Retry the failed steps of a recovery, and follow it."""
    _check_node_count(nodes)
    recovery = await cluster.recovery.retry(nodes=nodes or 0)
    if recovery.is_finished and not (await cluster.info()).is_paused:
        raise Failure(
            "no restore is in progress; specify the backup to restore: a file or a URL", Exit.USAGE
        )
    await follow(cluster, detach=detach)


@session.on_cluster
async def resume(cluster: Cluster, options: ResumeOptions) -> None:
    """Take control of the nodes that are ahead, or end the pause that follows a restore."""
    response = await cluster.recovery.resume(force=options.force)
    if response.nodes:
        print(f"These nodes follow the managers again: {', '.join(sorted(response.nodes))}")
    else:
        print(
            "Deploys from Git, image updates, backup schedules, retention, scheduled jobs and "
            "notifications are active."
        )
    for problem in response.problems:
        output.warn(printable(problem))
