"""`skep cluster status`, `update` and `transfer-leader`."""

from __future__ import annotations

import contextlib

from skep import client
from skep.cli.cluster import network_changes, session
from skep.cli.commands.autolock import format_unlock_key
from skep.cli.commands.volume import SHARED_TRUST
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import (
    ClusterStatusOptions,
    ClusterTransferLeaderOptions,
    ClusterUpdateOptions,
)
from skep.cli.terminal import output
from skep.cli.views import manager_status
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.logs import LogRetention
from skep.domain.rows.objects import Cluster as ClusterRow
from skep.domain.rows.objects import PortAccess, ProcessPolicy
from skep.domain.rows.pool import StorageView
from skep.explain import following
from skep.explain.mass_loss import list_mass_loss_warnings
from skep.explain.recovery import PAUSED_NOTICE, list_revert_warnings
from skep.listing.fields import listing


def update(options: ClusterUpdateOptions) -> None:
    """Update the cluster's settings."""
    subnet, mtu, allowed = options.ingress_subnet, options.mesh_mtu, options.allow_published
    settings = options.processes, options.node_timeout_s, subnet, mtu, options.image_checks, allowed
    log_limits = options.log_max_age_s, options.log_max_size
    has_settings = any(setting is not None for setting in (options.name, *settings, *log_limits))
    has_settings |= options.public_listeners is not None
    has_storage = options.storage or options.storage_node or options.replace_after is not None
    if options.storage is False:
        raise Failure("shared storage cannot be disabled", Exit.USAGE)
    if has_storage and not options.storage:
        raise Failure("--storage-node and --replace-after require --storage", Exit.USAGE)
    if not (has_settings or has_storage) and options.autolock is None:
        raise Failure("nothing to update; see 'skep cluster update --help'", Exit.USAGE)

    async def script(cluster: Cluster) -> None:
        if has_settings:
            row = await cluster.update(
                name=options.name,
                processes=ProcessPolicy(options.processes) if options.processes else None,
                node_timeout_s=options.node_timeout_s,
                ingress_subnet=subnet,
                mesh_mtu=mtu,
                checks_images=options.image_checks,
                public_listeners=options.public_listeners,
                log_max_age_s=options.log_max_age_s,
                log_max_size_bytes=options.log_max_size,
                allow_published=allowed,
            )
            _check_applied(options, row)
            _print_log_retention(options, row.log_retention)
            await _print_port_access(cluster, options, row.port_access)
        if options.storage:
            output.note(SHARED_TRUST)
            view = await cluster.volumes.enable_shared(
                options.storage_node, replace_after_s=options.replace_after
            )
            await _print_storage(cluster, view)
        if options.autolock:
            print(format_unlock_key(await cluster.autolock.enable()))
        elif options.autolock is not None:
            await cluster.autolock.disable()
            print("autolock is off: managers restart without a key")
        if subnet is None and mtu is None:
            return
        output.note(network_changes.INGRESS_NOTICE if subnet else network_changes.MTU_NOTICE)
        ingress = await network_changes.wait_until_applied(cluster)
        if subnet is not None:
            await network_changes.warn_of_hostnames(cluster, ingress)
            print(f"ingress subnet: {ingress.network.subnet}")
        if mtu is not None:
            print(f"mesh MTU: {mtu}")

    session.run(options, script)


async def _print_port_access(
    cluster: Cluster, options: ClusterUpdateOptions, access: PortAccess | None
) -> None:
    if options.allow_published is not None:
        await network_changes.wait_until_applied(cluster)
        print(manager_status.describe_port_access(access))


def _check_applied(options: ClusterUpdateOptions, row: ClusterRow) -> None:
    # A leader that runs 0.4.0 ignores these fields.
    if options.name not in (None, row.name):
        raise Failure("the name was not changed; upgrade the managers first", Exit.REFUSED)
    if options.public_listeners not in (None, row.public_listeners):
        raise Failure("the listeners were not changed; upgrade the managers first", Exit.REFUSED)


def _print_log_retention(options: ClusterUpdateOptions, retention: LogRetention) -> None:
    if options.log_max_age_s is not None or options.log_max_size is not None:
        print(manager_status.describe_log_retention(retention))


async def _print_storage(cluster: Cluster, view: StorageView) -> None:
    names = {node.id: node.name for node in await cluster.nodes.list(allow_stale=True)}
    stored = [names.get(brick.node_id, brick.node_id) for brick in view.pool.bricks]
    if len(stored) == 1:
        print(f"shared volumes are stored on {stored[0]}")
    else:
        print(
            f"shared volumes are stored on {stored[0]} and {stored[1]}; {stored[2]} is the arbiter"
        )
    for problem in view.problems:
        print(f"  {problem}")


@session.on_cluster
async def show_status(cluster: Cluster, options: ClusterStatusOptions) -> None:
    """Display the status of each manager and of the shared storage, and the checklist."""
    status = await cluster.status()
    raft = status.raft
    if options.format in ("json", "yaml") and not options.quiet:
        managers = listing(raft.managers, manager_status.STATUS_FIELDS).as_json
        document = {"managers": managers, "checklist": status.checklist}
        output.write(document | {"failover": status.failover}, shape=options.format)
        return
    if options.format != "table" or options.quiet:
        show(raft.managers, manager_status.STATUS_FIELDS, options)
        return
    print(manager_status.summary(raft), end="\n\n")
    show(raft.managers, manager_status.STATUS_FIELDS, options)
    # Without a leader, a manager that has restarted may have no database to read.
    if any(view.node_id == raft.leader_id for view in raft.managers):
        await _print_cluster_state(cluster)
    print(f"\n{manager_status.format_checklist(status)}")
    if status.failover is not None and not status.is_local:
        print(f"\n{manager_status.format_failover(status.failover)}")


async def _print_cluster_state(cluster: Cluster) -> None:
    info = await cluster.info(allow_stale=True)
    print(f"\ncluster name: {info.cluster.name}")
    print(manager_status.describe_log_retention(info.cluster.log_retention))
    if info.cluster.port_access is not None:
        print(manager_status.describe_port_access(info.cluster.port_access))
    if info.is_paused:
        output.note(PAUSED_NOTICE)
    nodes = await cluster.nodes.list(allow_stale=True)
    for text in list_revert_warnings(info.cluster, nodes) + list_mass_loss_warnings(nodes):
        output.warn(text)
    sources = await cluster.git.status(allow_stale=True)
    for text in following.list_warnings(filter(following.has_problem, sources)):
        output.warn(text)
    with contextlib.suppress(client.NotFound):
        storage = await cluster.volumes.shared(allow_stale=True)
        print()
        await _print_storage(cluster, storage)


@session.on_cluster
async def transfer(cluster: Cluster, options: ClusterTransferLeaderOptions) -> None:
    """Transfer leadership to another manager."""
    leader = await cluster.managers.transfer_leadership(options.manager)
    print(leader.name)
