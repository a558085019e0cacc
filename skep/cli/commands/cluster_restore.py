"""`skep cluster restore`: creates a new cluster from a backup."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from skep.cli.cluster import service_wait, session
from skep.cli.commands import cluster_backup, disaster_recovery, local_cluster
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions
from skep.cli.parser.cluster import ClusterRestoreOptions
from skep.client import Cluster
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.domain.base import ClusterId
from skep.domain.rows import objects
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Volume
from skep.explain.volume_recovery import describe, list_cases, list_choices
from skep.machine.managerdisk import write_initial_database
from skep.manager.operations.recovery.core.database import ClusterBackup, build_database
from skep.manager.orchestration.pause import is_cluster_paused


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
    options.cluster = options.cluster or "default"
    backup = disaster_recovery.load(options.source, options)
    if options.config is not None:
        _restore_first_manager(options.config, backup)
    else:
        _restore_local(options, backup)


def _verify(source: str, options: ClusterRestoreOptions) -> None:
    if disaster_recovery.is_destination(source):
        disaster_recovery.load(source, options)
        print("The cluster's backup is valid. Nothing was restored, and no volume was read.")
    else:
        disaster_recovery.reject_destination_flags(options)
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
        lambda cluster: disaster_recovery.retry(cluster, options.nodes, detach=options.detach),
    )


# ----------------------------------------------------------------------------- local cluster


def _restore_local(options: ClusterRestoreOptions, backup: ClusterBackup) -> None:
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
            await disaster_recovery.follow(cluster, detach=options.detach)
            return
        disaster_recovery.print_notices(is_paused=(await cluster.info()).is_paused)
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
        print(f"  to follow the restore once the cluster is running: {disaster_recovery.CONTINUE}")
        return
    restored = build_database(backup, ClusterId(""), 0, time.time_ns())
    _print_lost(restored.tables.all(Volume))
    for node in backup.database.tables.all(Node):
        if _has_settings(node):
            labels = "".join(f" --label-add {shlex.quote(f'{k}={v}')}" for k, v in node.labels)
            state = f" --availability {node.availability.value}"
            print(f"  restore node settings: skep node update{state}{labels} {node.name}")
    disaster_recovery.print_notices(is_paused=is_cluster_paused(restored.tables))
