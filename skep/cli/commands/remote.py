"""`skep node add`."""

from __future__ import annotations

import sys
from pathlib import Path

from skep import client
from skep.cli.cluster import session
from skep.cli.cluster.service_wait import AGENT_LOGS, wait_until_voter
from skep.cli.commands import local_managers
from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import NodeAddOptions
from skep.cli.terminal import output
from skep.client import Cluster
from skep.domain.messages.joining import GetJoinTokenResponse
from skep.domain.rows.nodes import Node, NodeRole, NodeState
from skep.domain.rows.objects import Network
from skep.machine import mesh, pools
from skep.machine.packages import PackageFile, read_package
from skep.machine.remote import facts, setup
from skep.machine.remote.facts import Facts

VOTER_DEADLINE_S = 60.0
READY_DEADLINE_S = 30.0


def add(options: NodeAddOptions) -> None:
    """Add a machine to the cluster over SSH. Steps that are already complete are skipped."""
    from skep.machine.remote import ssh

    if options.machine is None:
        local_managers.add(options)
        return
    address = ssh.parse_address(options.machine, options.port, options.identity_file)
    package = read_package(Path(options.package)) if options.package else None
    role = NodeRole(options.role)
    location = mesh.parse_location(options.public_addr, options.site)

    def accept(question: str) -> bool:
        return _confirm_host_key(question, assume_yes=options.yes)

    async def script(cluster: Cluster) -> None:
        invitation = await cluster.membership.join_token(role)
        flags = mesh.format_join_flags(location, invitation.mesh_mtu)
        async with ssh.log_in(address, accept, _ask_password) as host:
            machine_facts = await setup.gather_facts(host, invitation.managers)
            output.note(f"{host.name}: {facts.describe(machine_facts)}")
            setup.check(host, machine_facts, package, invitation.managers)
            if facts.needs_install(machine_facts, package):
                networks = [view.network for view in await cluster.networks.list()]
                rows: list[Network | Node] = [*networks, *await cluster.nodes.list()]
                pools.check_remote_routes(host.name, machine_facts.routes, rows)
            await host.become_root(machine_facts.uid)
            if machine_facts.is_node:
                await _check_membership(cluster, host)
            name_flag = ("--name", options.name) if options.name else ()
            await _set_up(host, machine_facts, package, invitation, (*name_flag, *flags))
            _, node_id = await setup.read_node_identity(host)
        node = await _wait_until_ready(cluster, node_id)
        if role is NodeRole.MANAGER:
            if node.role is not role:
                await cluster.membership.set_role(node.id, role)
            await wait_until_voter(cluster, node.id, node.name, VOTER_DEADLINE_S, AGENT_LOGS)
        is_manager = NodeRole.MANAGER in (role, node.role)
        description = "a manager, and also runs tasks" if is_manager else "a worker"
        print(f"{node.name} ({node.description.address}) is ready as {description}.")

    session.run(options, script)


def _confirm_host_key(question: str, *, assume_yes: bool) -> bool:
    output.note(question)
    if assume_yes:
        return True
    if not sys.stdin.isatty():
        raise Failure(
            "unknown host key; compare it with the output of 'ssh-keygen -lf "
            "/etc/ssh/ssh_host_ed25519_key.pub' on that machine, then run this command again with "
            "--yes",
            Exit.REFUSED,
        )
    print("Trust this host key? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


async def _check_membership(cluster: Cluster, host: setup.Host) -> None:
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


async def _set_up(
    host: setup.Host,
    machine_facts: Facts,
    package: PackageFile | None,
    invitation: GetJoinTokenResponse,
    flags: tuple[str, ...],
) -> None:
    """Install Skep if needed and join the cluster, showing progress."""
    progress = output.Progress()
    try:
        if package is not None and facts.needs_install(machine_facts, package):
            size = f"{len(package.data) / 1e6:.0f} MB"
            progress.update(f"{host.name}: copying and installing Skep {package.release} ({size})")
            await setup.install(host, package)
        elif package is not None and package.release != machine_facts.release:
            output.note(
                f"{host.name} is already a node and stays on Skep {machine_facts.release}; use "
                "'skep upgrade' to change its version"
            )
        progress.update(f"{host.name}: joining via {machine_facts.manager}")
        warnings = await setup.join(host, invitation.token, machine_facts.manager, flags)
    finally:
        progress.done()
    for warning in warnings:
        output.warn(f"{host.name}: {warning}")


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


def _ask_password(question: str) -> str | None:
    """Prompt for a password. Returns None if stdin is not a terminal."""
    if not sys.stdin.isatty():
        return None
    import getpass

    return getpass.getpass(question, stream=sys.stderr)
