"""`skep node add`."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from skep import client
from skep.cli.cluster import servers, session
from skep.cli.cluster.servers import Opening, Server
from skep.cli.cluster.service_wait import AGENT_LOGS, wait_until_voter
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import NodeAddOptions
from skep.cli.terminal import output
from skep.client import Cluster
from skep.domain.address import CONTROL_PORT, format_address, parse_address
from skep.domain.base import lookup
from skep.domain.messages.joining import GetJoinTokenResponse
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE, Node, NodeRole, NodeState
from skep.domain.rows.objects import Network
from skep.errors import OperationError
from skep.explain.node_removal import describe_name_conflict
from skep.machine import mesh, pools
from skep.machine.packages import read_package
from skep.machine.remote import firewall, setup, ssh
from skep.machine.remote.ssh import Host

VOTER_DEADLINE_S = 60.0
READY_DEADLINE_S = 30.0


def add(options: NodeAddOptions) -> None:
    """Add a machine to the cluster over SSH. Steps that are already complete are skipped."""
    if options.machine is None:
        from skep.cli.commands import local_managers

        local_managers.add(options)
        return
    destination = ssh.parse_destination(options.machine, options.port, options.identity_file)
    given = read_package(Path(options.package)) if options.package else None
    role = NodeRole(options.role)
    location = mesh.parse_location(options.public_addr, options.site)

    async def script(cluster: Cluster) -> None:
        invitation = await cluster.membership.join_token(role)
        flags = mesh.format_join_flags(location, invitation.mesh_mtu)
        flags += ("--name", options.name) if options.name else ()
        nodes = await cluster.nodes.list()
        releases = {lookup(node.description.attributes, RELEASE_ATTRIBUTE) or "" for node in nodes}
        async with contextlib.AsyncExitStack() as stack:
            toward = parse_address(invitation.managers[0])[0]
            server = await servers.connect(stack, destination, toward, accept_new_key=options.yes)
            package = servers.check(server, given, releases - {""})
            # Once Skep is installed, the name may be this machine's, from an interrupted join.
            if package is not None:
                _check_name(server.host, options.name or server.facts.hostname, nodes)
            if not server.facts.is_node:
                networks = [view.network for view in await cluster.networks.list()]
                rows: list[Network | Node] = [*networks, *nodes]
                pools.check_remote_routes(server.host.name, server.facts.routes, rows)
            await servers.become_root(server)
            if server.facts.is_node:
                await _check_membership(cluster, server.host)
            elif invitation.mesh_mtu and not location.public_addresses:
                servers.note_nat(server, "other nodes can connect to it directly")
            openings = await _plan_openings(stack, options, server, nodes, invitation)
            with_docker = servers.confirm_docker(server, yes=options.yes)
            await servers.open_firewalls(openings, yes=options.yes)
            manager = await setup.find_manager(server.host, invitation.managers)
            await servers.install(server, package, with_docker=with_docker)
            with servers.step(server, f"joining via {manager}"):
                result = await setup.join(server.host, invitation.token, manager, flags)
            servers.relay_warnings(server, result)
            _, node_id = await setup.read_node_identity(server.host)
        node = await _wait_until_ready(cluster, node_id)
        if context := contextfile.target(options).context:
            # A manager behind NAT listens on its own address, and not on the advertised one.
            control_address = format_address((node.description.address, CONTROL_PORT))
            contextfile.add_server(context, destination, control_address)
        if role is NodeRole.MANAGER:
            if node.role is not role:
                await cluster.membership.set_role(node.id, role)
            await wait_until_voter(cluster, node.id, node.name, VOTER_DEADLINE_S, AGENT_LOGS)
        is_manager = NodeRole.MANAGER in (role, node.role)
        description = "a manager, and also runs tasks" if is_manager else "a worker"
        print(f"{node.name} ({node.description.address}) is ready as {description}.")

    session.run(options, script)


def _check_name(host: Host, name: str, nodes: Sequence[Node]) -> None:
    """Raise Failure if a node has the name that the host would get."""
    if node := next((node for node in nodes if node.name == name), None):
        raise Failure(f"{host.name}: {describe_name_conflict(node)}", Exit.REFUSED)


async def _plan_openings(
    stack: contextlib.AsyncExitStack,
    options: NodeAddOptions,
    new: Server,
    nodes: Sequence[Node],
    invitation: GetJoinTokenResponse,
) -> list[Opening]:
    """Return the rules for the existing nodes and the new one, logging in to known servers."""
    location = mesh.parse_location(options.public_addr, options.site)
    candidate = firewall.Candidate(
        new.facts.address,
        location if invitation.mesh_mtu else None,
        is_manager=options.role == NodeRole.MANAGER.value,
    )
    own, others = firewall.plan_join(candidate, nodes)
    if new.facts.is_node:
        others.pop((await setup.read_node_identity(new.host))[0], None)
    reached: dict[str, Server] = {}
    for destination, control_address in servers.list_known(options):
        if destination == new.host.destination:
            continue
        try:
            server = await servers.connect(stack, destination, new.facts.address)
        except OperationError as error:
            output.warn(f"cannot check the firewall of {destination.host}: {error}")
            continue
        # A manager that listens on all addresses is reached through the loopback address.
        addresses = {parse_address(control_address)[0], server.facts.address}
        matches = (node.name for node in nodes if addresses & {*firewall.list_addresses(node)})
        reached[next(matches, "")] = server
    openings = [Opening(name, rules, reached.get(name)) for name, rules in others.items()]
    return [*openings, Opening(new.host.name, own, new)]


async def _check_membership(cluster: Cluster, host: Host) -> None:
    """Raise Failure if the host is already a node but is not a member of this cluster."""
    name, node_id = await setup.read_node_identity(host)
    try:
        await cluster.nodes.get(node_id)
    except client.NotFound:
        raise Failure(
            f"{host.name} is node '{name}' of another cluster, or was removed from this one; to "
            "reset it, run on that machine: sudo skep leave --force",
            Exit.REFUSED,
        ) from None


async def _wait_until_ready(cluster: Cluster, node_id: str) -> Node:
    """Wait until the node is ready, and return it. Raises Failure on timeout."""
    deadline = cluster.clock.now() + READY_DEADLINE_S
    while True:
        node = await cluster.nodes.get(node_id)
        if node.state is NodeState.READY:
            return node
        if cluster.clock.now() > deadline:
            raise Failure(
                f"{node.name} joined, but is {node.state.value}; see 'journalctl -u skep-agent' "
                "on that node",
                Exit.TIMED_OUT,
            )
        await cluster.clock.sleep(session.POLL_INTERVAL_S)
