"""Adds and removes the managers of a local cluster, which are processes without an agent."""

from __future__ import annotations

from skep import client
from skep.cli.cluster import session
from skep.cli.cluster.service_wait import wait_until_voter
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions
from skep.cli.parser.machine import NodeAddOptions, NodeRoleOptions
from skep.cli.parser.options import TIMEOUT_S, require_node
from skep.cli.terminal import output
from skep.client import Cluster
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.localcluster import cluster as local


def add(options: NodeAddOptions) -> None:
    """Start another manager, and wait until it votes. Raises Failure for other clusters."""
    target = contextfile.target(options)
    needs_ssh = any(
        (options.package, options.port, options.identity_file, options.public_addr, options.site)
    )
    if target.managers is not None or needs_ssh:
        raise Failure(
            "specify the machine to add as USER@HOST; to make an existing node a manager, run "
            "'skep node promote NODE', and to join without SSH, see "
            f"'skep join-token {options.role}'",
            Exit.USAGE,
        )
    require_node()
    if options.role != "manager":
        raise Failure(
            "only managers can be added to a local cluster; use --role manager", Exit.USAGE
        )
    home = Home(target.cluster)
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
    logs = f"'skep cluster status' and {home.logs / node.name}.log"
    until = (node.node_id, node.name, TIMEOUT_S, logs)
    session.run(options, lambda cluster: wait_until_voter(cluster, *until))
    print(node.name)
    _warn_if_even(options)


def remove(options: NodeRoleOptions, home: Home) -> None:
    """Remove managers from the cluster, and delete their processes and data."""
    require_node()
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
    _warn_if_even(options)


def _warn_if_even(options: ClusterOptions) -> None:
    async def script(cluster: Cluster) -> None:
        if warning := core.even_warning(len(await session.managers_without(cluster, ()))):
            output.note(warning)

    session.run(options, script)
