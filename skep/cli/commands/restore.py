"""`skep cluster restore`: creates a new cluster from a backup."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from skep.cli.cluster import service_wait
from skep.cli.commands import backup, up
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import ClusterRestoreOptions
from skep.client import Cluster
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.domain.base import ClusterId
from skep.domain.rows import objects
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Volume
from skep.machine.managerdisk import plant_database
from skep.manager.resources.core.losses import restore_database
from skep.manager.store.core.command import Database


def restore(options: ClusterRestoreOptions) -> None:
    """Restore to a cluster on this machine, or to the first manager of one on several."""
    head, old = backup.load(options.file, options.passphrase_file)
    if options.config is not None:
        _first_manager(options.config, head.cluster_id, old)
    else:
        _local(options, old)


# --------------------------------------------------------------------------- on this machine


def _local(options: ClusterRestoreOptions, old: Database) -> None:
    of = Home(options.cluster)
    if of.load() is not None:
        raise Failure(
            f"there is a cluster '{of.name}' already, and a backup begins a new one: name another "
            f"by --name, or stop and remove this one with 'skep down --name {of.name}'",
            Exit.REFUSED,
        )
    if options.engine is None:
        options.engine = next(iter(old.tables.all(objects.Cluster))).default_engine

    def begin(plan: core.LocalCluster) -> None:
        try:
            for process in core.processes(plan):
                if process.kind is core.Kind.MANAGER:
                    folder = of.config(plan, process)["data_dir"]
                    cluster_id = ClusterId(plan.cluster_id)
                    plant_database(
                        Path(folder), restore_database(old, cluster_id, plan.block, time.time_ns())
                    )
        except BaseException:
            of.remove()
            raise

    async def bring_back(cluster: Cluster, left_s: float) -> None:
        await _mark(cluster, old.tables.all(Node))
        lost = [view for view in await cluster.volumes.list() if view.volume.lost]
        _print_lost(view.volume for view in lost)
        held = {name for view in lost for name in view.services}
        held.update(place.service_name for view in lost for place in view.volume.lost)
        services = [view.service for view in await cluster.services.list()]
        # Other services may not become healthy without those that wait for their data.
        is_held = any(service.name in held for service in services)
        wanted = {} if is_held else {service.id: service.revision for service in services}
        if wanted and not options.detach:
            await service_wait.converge(cluster, wanted, service_wait.Limits(left_s))

    up.bring_up(of, options, up.Plans(before_start=begin, when_ready=bring_back))


async def _mark(cluster: Cluster, old: Iterable[Node]) -> None:
    """Give nodes the labels and the availability that nodes of their names had."""
    new = {node.name: node for node in (await cluster.nodes.snapshot()).nodes}
    for node in old:
        if node.name in new and _is_marked(node):
            await cluster.nodes.update(
                new[node.name].id, availability=node.availability, labels_set=dict(node.labels)
            )


def _is_marked(node: Node) -> bool:
    return bool(node.labels) or node.availability is not Availability.ACTIVE


# --------------------------------------------------------------------------- on many machines


def _first_manager(path: str, old_id: ClusterId, old: Database) -> None:
    from skep.manager.main import ConfigFile

    try:
        config = msgspec.json.decode(Path(path).read_bytes(), type=ConfigFile)
    except msgspec.DecodeError as error:
        raise Failure(f"{path}: {error}", Exit.USAGE) from None
    if config.peers or config.joins:
        # Two managers with empty disks could outvote the restored one.
        raise Failure(
            f"{path}: a backup is restored to one manager alone: have it without 'peers' and "
            "'joins', and let the others join once it runs: skep join-token manager",
            Exit.REFUSED,
        )
    if config.cluster_id == old_id:
        # Managers and workers of the old cluster would take the new one for theirs.
        raise Failure(
            f"{path}: 'cluster_id' is that of the old cluster, and a backup begins a new one: give "
            "it another, and the workers the same in their agent.json, with empty data folders",
            Exit.REFUSED,
        )
    cluster_id = ClusterId(config.cluster_id)
    plant_database(
        Path(config.data_dir), restore_database(old, cluster_id, config.block, time.time_ns())
    )
    print(f"{config.data_dir} holds what was restored; next:")
    by_hand = f"{sys.executable} -P -m skep.manager.main --config {shlex.quote(path)}"
    print(f"  start this manager (systemctl start skep-manager, or: {by_hand}), and the workers")
    print("  add the other managers: skep join-token manager")
    print_places(old)


def _print_lost(volumes: Iterable[Volume]) -> None:
    for volume in volumes:
        if not volume.lost:
            continue
        command = f"skep volume restore {shlex.quote(volume.name)}"
        nodes = sorted({place.node_name for place in volume.lost} - {""})
        where = f"was on {', '.join(nodes)}" if nodes else "is shared"
        services = sorted({place.service_name for place in volume.lost} - {""})
        tasks = f"the tasks of {', '.join(services)}" if services else "its tasks"
        print(
            f"  {'bind mount' if volume.is_bind else 'volume'} {volume.name} {where}; {tasks} "
            "wait for one of:"
        )
        if not volume.is_bind:
            print(f"    {command} FILE.tar")
        print(f"    {command} --existing{f' --node {nodes[0]}' if nodes else ''}")
        print(f"    {command} --empty")


def print_places(old: Database) -> None:
    """Print what to restore by hand: the data of volumes, and nodes' labels."""
    restored = restore_database(old, ClusterId(""), 0, time.time_ns())
    _print_lost(restored.tables.all(Volume))
    for node in old.tables.all(Node):
        if _is_marked(node):
            labels = "".join(f" --label-add {shlex.quote(f'{k}={v}')}" for k, v in node.labels)
            state = f" --availability {node.availability.value}"
            print(f"  mark a node as it was: skep node update{state}{labels} {node.name}")
