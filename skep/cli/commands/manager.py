"""`skep manager ...`, `skep cluster status` and `skep cluster transfer-leader`.

`skep manager` creates and deletes manager processes and data in a local cluster. Multi-machine
clusters use `skep node promote` and `skep node demote` instead.
"""

from __future__ import annotations

from collections.abc import Collection

from skep import client
from skep.cli.cluster import network_changes, session
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions
from skep.cli.parser.cluster import (
    ClusterStatusOptions,
    ClusterTransferLeaderOptions,
    ClusterUpdateOptions,
    ManagerAddOptions,
    ManagerRemoveOptions,
)
from skep.cli.terminal import output
from skep.cli.views import manager_status
from skep.cli.views.table import show
from skep.client import Cluster
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.domain.base import NodeId
from skep.domain.rows.objects import ProcessPolicy
from skep.explain.mass_loss import list_mass_loss_warnings
from skep.explain.recovery import PAUSED_NOTICE, list_revert_warnings
from skep.localcluster import cluster as local


def update(options: ClusterUpdateOptions) -> None:
    """Update the cluster's settings."""
    subnet, mtu = options.ingress_subnet, options.mesh_mtu
    if (options.processes, options.node_timeout_s, subnet, mtu) == (None, None, None, None):
        raise Failure(
            "nothing to update; use --processes, --node-timeout, --ingress-subnet or --mesh-mtu",
            Exit.USAGE,
        )

    async def script(cluster: Cluster) -> None:
        await cluster.update(
            processes=ProcessPolicy(options.processes) if options.processes else None,
            node_timeout_s=options.node_timeout_s,
            ingress_subnet=subnet,
            mesh_mtu=mtu,
        )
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


# ------------------------------------------------------------------------------------- adding


def add(options: ManagerAddOptions) -> None:
    """Add a manager."""
    target = contextfile.target(options)
    if target.managers is None:
        _add_local(options, Home(target.cluster))
    else:
        raise Failure(
            "this command only works on local clusters; use 'skep node promote NODE', or join a "
            "machine with the command printed by 'skep join-token manager'",
            Exit.USAGE,
        )


def _add_local(options: ManagerAddOptions, home: Home) -> None:
    home.require()
    with home.locked():
        plan = core.with_manager(home.require(), options.name, local.new_ids())
        node = plan.nodes[-1]

        async def admit(cluster: Cluster) -> None:
            await cluster.managers.add(
                node.name,
                control_address=f"{plan.host(node)}:{plan.ports.control}",
                raft_address=f"{plan.host(node)}:{plan.ports.raft}",
                node_id=node.node_id,
                raft_id=node.raft_id,
            )

        session.run(options, admit)
        local.save(home, plan)
        local.start(home, plan, core.select_processes(plan, (node.name,)), output.warn)
    if not options.detach:
        from skep.cli.cluster.service_wait import wait_until_voter

        logs = f"'skep cluster status' and {home.logs / node.name}.log"
        until = (node.node_id, node.name, options.timeout, logs)
        session.run(options, lambda cluster: wait_until_voter(cluster, *until))
    print(node.name)
    _warn_if_even(options)


def _warn_if_even(options: ClusterOptions, removed: Collection[NodeId] = ()) -> None:
    """Warn about an even number of managers."""

    async def script(cluster: Cluster) -> None:
        if warning := core.even_warning(len(await session.managers_without(cluster, removed))):
            output.note(warning)

    session.run(options, script)


# ----------------------------------------------------------------------------------- removing


def rm(options: ManagerRemoveOptions) -> None:
    """Remove managers permanently."""
    target = contextfile.target(options)
    removed_ids = set[NodeId]()
    if target.managers is None:
        _remove_local(options, Home(target.cluster))
    else:

        async def script(cluster: Cluster) -> None:
            before = await cluster.managers.list()
            for ref in options.refs:
                removed = await cluster.managers.remove(ref)
                removed_ids.add(removed.node_id)
                print(removed.name, flush=True)
                contextfile.update_managers(
                    target, before, await session.managers_without(cluster, removed_ids)
                )

        session.run(options, script)
        output.note(
            "their manager processes will stop; run 'skep leave' on those machines to delete "
            "their data"
        )
    _warn_if_even(options, removed_ids)


def _remove_local(options: ManagerRemoveOptions, home: Home) -> None:
    with home.locked():
        for ref in options.refs:
            plan = home.require()
            here = next(
                (node for node in plan.managers() if ref in (node.name, node.node_id)), None
            )

            async def script(cluster: Cluster, ref: str = ref, here: object = here) -> None:
                try:
                    await cluster.managers.remove(ref)
                except client.NotFound:
                    # An earlier, interrupted command may already have removed it.
                    if here is None:
                        raise

            session.run(options, script)
            if here is not None:
                local.remove_node(home, plan, here)
            print(ref, flush=True)


@session.on_cluster
async def show_status(cluster: Cluster, options: ClusterStatusOptions) -> None:
    """Display the status of each manager."""
    snapshot = await cluster.managers.snapshot()
    is_table = options.format == "table" and not options.quiet
    if is_table:
        print(manager_status.summary(snapshot), end="\n\n")
    show(snapshot.managers, manager_status.STATUS_FIELDS, options)
    if is_table:
        for view in snapshot.managers:
            if view.metrics and view.metrics.disk_problem:
                output.note(f"skep: warning: {view.metrics.disk_problem}")
        # Without a leader, a manager that has restarted may have no database to read.
        has_leader = any(view.node_id == snapshot.leader_id for view in snapshot.managers)
        if has_leader:
            info = await cluster.info(allow_stale=True)
            if info.is_paused:
                output.note(PAUSED_NOTICE)
            nodes = await cluster.nodes.list(allow_stale=True)
            for text in list_revert_warnings(info.cluster, nodes) + list_mass_loss_warnings(nodes):
                output.warn(text)
    if is_table and (warning := core.even_warning(manager_status.voters(snapshot.managers))):
        output.note(warning)


@session.on_cluster
async def transfer(cluster: Cluster, options: ClusterTransferLeaderOptions) -> None:
    """Transfer leadership to another manager."""
    leader = await cluster.managers.transfer_leadership(options.manager)
    print(leader.name)
