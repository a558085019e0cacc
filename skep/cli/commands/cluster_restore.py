"""`skep cluster restore`, which creates a new cluster from a backup."""

from __future__ import annotations

import asyncio
import re
import shlex
import sys
import time
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path

import msgspec

from skep.cli.cluster import operation_wait, restore_wait, service_wait, session
from skep.cli.commands import cluster_backup
from skep.cli.commands.logs import parse_at
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions
from skep.cli.parser.cluster import ClusterRestoreOptions
from skep.cli.parser.disaster_recovery import RecoveryOptions
from skep.cli.parser.options import require_node
from skep.cli.terminal import output, passphrase
from skep.client import Cluster
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.domain.base import SECOND_NS, ClusterId
from skep.domain.messages.backups import Repository
from skep.domain.rows import objects
from skep.domain.rows.backups import CLUSTER_REPOSITORY, Backup, BackupSeries
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
)
from skep.domain.rows.problems import Phase
from skep.explain.recovery import PAUSED_NOTICE
from skep.explain.text import printable
from skep.explain.volume_recovery import describe, list_cases, list_choices
from skep.manager.database.store.core.command import Database
from skep.manager.operations.recovery.core.database import (
    ClusterBackup,
    build_database,
    list_active_nodes,
    resolve_destination,
)
from skep.manager.orchestration.pause import is_cluster_paused

# New machines must pull every image.
START_TIMEOUT_S = 1800.0
CONTINUE = "skep cluster restore"


def restore(options: ClusterRestoreOptions) -> None:
    """Restore a backup to a local cluster, or to the first manager of a multi-machine cluster."""
    if options.source is None:
        _continue(options)
        return
    if options.context or options.managers_address:
        raise Failure(
            "a backup is restored to a new cluster, so --context and --managers-address apply "
            "only without FILE or URL",
            Exit.USAGE,
        )
    if options.dry_run:
        _verify(options.source, options)
        return
    require_node()
    options.cluster = options.cluster or "default"
    backup = load(options.source, options)
    if options.config is not None:
        _restore_first_manager(options.config, backup)
    else:
        _restore_local(options, backup)


def _verify(source: str, options: ClusterRestoreOptions) -> None:
    if _is_destination(source):
        require_node()
        load(source, options)
        print("The cluster's backup is valid. Nothing was restored, and no volume was read.")
    else:
        reject_destination_flags(options)
        cluster_backup.verify(source, options.key_file)


def _continue(options: ClusterRestoreOptions) -> None:
    """Continue the restore that the selected cluster is running."""
    backup_flags = (options.dry_run, options.config, options.key_file, options.at)
    endpoint_flags = (
        options.credentials,
        options.worker_credentials,
        options.region,
        options.ca_file,
        options.host_key,
    )
    local_flags = (options.managers, options.workers, options.plane, options.engine)
    if any((*backup_flags, *endpoint_flags, *local_flags, options.docker_host, options.autolock)):
        raise Failure("specify the backup to restore: a file or a URL", Exit.USAGE)
    target = ClusterOptions(
        cluster=options.cluster or None,
        context=options.context,
        managers_address=options.managers_address,
    )
    session.run(
        target,
        lambda cluster: _retry(cluster, options.nodes, detach=options.detach),
    )


# ----------------------------------------------------------------------------- local cluster


def _restore_local(options: ClusterRestoreOptions, backup: ClusterBackup) -> None:
    from skep.cli.commands import local_cluster
    from skep.machine.managerdisk import write_initial_database

    home, database = Home(options.cluster), backup.database
    if home.load() is not None:
        raise Failure(
            f"cluster '{home.name}' already exists, and restoring a backup creates a new cluster; "
            f"choose another name with --name, or remove it with "
            f"'skep local down --name {home.name}'",
            Exit.REFUSED,
        )
    if options.engine is None:
        options.engine = next(iter(database.tables.all(objects.Cluster))).default_engine

    def write_databases(plan: core.LocalCluster) -> None:
        try:
            # All managers must start with the same rows.
            sized = backup._replace(node_count=options.nodes or len(plan.workers()))
            restored = build_database(sized, ClusterId(plan.cluster_id), plan.block, time.time_ns())
            for process in core.processes(plan):
                if process.kind is core.Kind.MANAGER:
                    data_dir = home.config(plan, process)["data_dir"]
                    write_initial_database(Path(data_dir), restored)
        except BaseException:
            home.remove()
            raise

    async def finish_restore(cluster: Cluster, left_s: float) -> None:
        if backup.destination is not None:
            await follow(cluster, detach=options.detach)
            return
        _print_notices(is_paused=(await cluster.info()).is_paused)
        await _restore_node_settings(cluster, database.tables.all(Node))
        lost = [view for view in await cluster.volumes.list() if view.volume.ledger.losses]
        _print_lost(view.volume for view in lost)
        blocked = {name for view in lost for name in view.services}
        blocked.update(place.service_name for view in lost for place in view.volume.ledger.waiting)
        services = [view.service for view in await cluster.services.list()]
        # Other services may depend on the services that are waiting for their data.
        is_blocked = any(service.name in blocked for service in services)
        revisions = {} if is_blocked else {service.id: service.revision for service in services}
        if revisions and not options.detach:
            await service_wait.converge(cluster, revisions, service_wait.WaitLimits(left_s))

    local_cluster.bring_up(
        home,
        options,
        local_cluster.StartHooks(before_start=write_databases, when_ready=finish_restore),
    )


async def _restore_node_settings(cluster: Cluster, old: Iterable[Node]) -> None:
    """Restore the labels and availability of nodes, matching them by name."""
    new = {node.name: node for node in (await cluster.nodes.snapshot()).nodes}
    for node in old:
        if node.name in new and _has_settings(node):
            await cluster.nodes.update(
                new[node.name].id, availability=node.availability, labels_set=dict(node.labels)
            )


def _has_settings(node: Node) -> bool:
    return bool(node.labels) or node.availability is not Availability.ACTIVE


# ----------------------------------------------------------------------- multi-machine cluster


def _restore_first_manager(path: str, backup: ClusterBackup) -> None:
    from skep.machine.managerdisk import write_initial_database
    from skep.manager.main import ConfigFile

    try:
        config = msgspec.json.decode(Path(path).read_bytes(), type=ConfigFile)
    except msgspec.DecodeError as error:
        raise Failure(f"{path}: {error}", Exit.USAGE) from None
    if config.peers or config.joins:
        # Two managers with empty disks could outvote the restored one.
        raise Failure(
            f"{path}: a backup must be restored to a single manager; remove 'peers' and 'joins', "
            "and add the other managers once it is running: skep join-token manager",
            Exit.REFUSED,
        )
    if backup.database.tables.get(objects.Cluster, config.cluster_id) is not None:
        # Managers and workers of the old cluster would mistake the new cluster for their own.
        raise Failure(
            f"{path}: 'cluster_id' matches the old cluster, but restoring a backup creates a new "
            "one; set a new ID here and in each worker's agent.json, and empty the workers' data "
            "directories",
            Exit.REFUSED,
        )
    cluster_id = ClusterId(config.cluster_id)
    write_initial_database(
        Path(config.data_dir), build_database(backup, cluster_id, config.block, time.time_ns())
    )
    print(f"Restored the backup to {config.data_dir}. Next steps:")
    start_command = f"{sys.executable} -P -m skep.manager.main --config {shlex.quote(path)}"
    print(
        f"  start this manager (systemctl start skep-manager, or: {start_command}), and the workers"
    )
    print("  add the other managers: skep join-token manager")
    print_manual_steps(backup)


def _print_lost(volumes: Iterable[Volume]) -> None:
    for case in (case for volume in volumes for case in list_cases(volume, {})):
        print(f"  {describe(case)}; its tasks wait until you do one of the following:")
        for choice in list_choices(case):
            print("    " + "  # ".join(filter(None, (choice.command, choice.effect))))


def print_manual_steps(backup: ClusterBackup) -> None:
    """Print the commands for restoring volume data and node settings manually."""
    if backup.destination is not None:
        print(f"  to follow the restore once the cluster is running: {CONTINUE}")
        return
    restored = build_database(backup, ClusterId(""), 0, time.time_ns())
    _print_lost(restored.tables.all(Volume))
    for node in backup.database.tables.all(Node):
        if _has_settings(node):
            labels = "".join(f" --label-add {shlex.quote(f'{k}={v}')}" for k, v in node.labels)
            state = f" --availability {node.availability.value}"
            print(f"  restore node settings: skep node update{state}{labels} {node.name}")
    _print_notices(is_paused=is_cluster_paused(restored.tables))


# ------------------------------------------------------------ reading and following a backup


def _is_destination(source: str) -> bool:
    """Return whether a backup is given as a URL rather than as a file."""
    return re.match("s3:|sftp:|https?://", source) is not None


def load(source: str, options: RecoveryOptions) -> ClusterBackup:
    """Read and validate a backup without writing anything. Raises Failure or OperationError."""
    if not _is_destination(source):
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
        _print_notices(is_paused=is_paused)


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


def _print_notices(*, is_paused: bool) -> None:
    """Print what an admin must do after any restore."""
    print(
        "\nThe old cluster's certificates and join tokens no longer work. Issue a new certificate "
        "for each user in 'skep user ls' with: skep user rotate NAME"
    )
    if is_paused:
        print(PAUSED_NOTICE)


async def _retry(cluster: Cluster, nodes: int | None, *, detach: bool) -> None:
    """Retry the failed steps of a recovery, and follow it."""
    _check_node_count(nodes)
    recovery = await cluster.recovery.retry(nodes=nodes or 0)
    if recovery.is_finished and not (await cluster.info()).is_paused:
        raise Failure(
            "no restore is in progress; specify the backup to restore: a file or a URL", Exit.USAGE
        )
    await follow(cluster, detach=detach)
