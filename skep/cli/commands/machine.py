"""`skep init`, `join` and `leave`."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys

from skep import client
from skep.cli.cluster import session
from skep.cli.commands import cluster_restore
from skep.cli.commands.autolock import format_unlock_key
from skep.cli.commands.volume import SHARED_TRUST
from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import (
    InitOptions,
    JoinOptions,
    LeaveOptions,
    NodeSetupOptions,
)
from skep.cli.terminal import output
from skep.client import Cluster
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, NETPROXY, Addresses, Layout, this_machine
from skep.domain.address import is_plain_ip, parse_address
from skep.domain.checks.service import check_address_pools
from skep.domain.cluster_name import check_cluster_name
from skep.domain.mesh import MeshLocation
from skep.domain.messages.joining import GetJoinTokenResponse, parse_token
from skep.domain.public_ports import list_public_sockets
from skep.domain.rows.nodes import Availability, Node, NodeRole, OverlayPorts
from skep.errors import CallError, Code, Rejected
from skep.machine import leaving, membership, mesh, readiness
from skep.machine.preflight import own_address, repeated
from skep.machine.target import JoinTarget
from skep.manager.operations.recovery.core.database import ClusterBackup
from skep.manager.orchestration.mesh import read_mesh_mtu
from skep.nodesetup import host
from skep.nodesetup.manager import become_manager
from skep.worker.storage.adapters import gluster

CALL_DEADLINE_S = 30.0
# The same minimum as in Docker Swarm.
MIN_CERT_EXPIRY_S = 3600.0

_MODULES = {MANAGER: "skep.manager.main", AGENT: "skep.worker.main"}


def init(options: InitOptions) -> None:
    """Create a cluster, or resume an interrupted `skep init`."""
    machine = this_machine()
    host.require_root(machine, "init")
    _check_settings(machine, options)
    location = mesh.parse_location(options.public_addr, options.site)
    use_mesh = mesh.parse_choice(options.mesh, options.no_mesh, options.mesh_mtu, location)
    restored = _load_backup(options)
    with host.locked(machine):
        _check_not_member(machine, "init")
        if machine.config_file(MANAGER).exists():
            repeated.check_settings(machine, location, use_mesh, options.wireguard_port)
        else:
            _create_cluster(machine, options, location, use_mesh, restored)
        if restored is not None:
            print("The new cluster was initialized from the backup.")
            cluster_restore.print_manual_steps(restored)
        readiness.forget_exit_reason(machine)
        if not host.start(machine, MANAGER, NETPROXY, AGENT):
            _print_start_commands(machine, MANAGER, NETPROXY, AGENT)
            _print_settings(machine, options)
            return
        node = _wait_until_ready(machine, "init", is_manager=True)
    _note_public_ports(node)

    async def script(cluster: Cluster) -> None:
        if options.mesh_mtu is not None:
            repeated.check_mesh_mtu(options.mesh_mtu, (await cluster.info()).cluster.mesh_mtu)
        if options.availability != Availability.ACTIVE.value:
            availability = Availability(options.availability)
            await cluster.nodes.update(node.id, availability=availability)
        if options.cluster_name or options.node_timeout_s is not None:
            await cluster.update(name=options.cluster_name, node_timeout_s=options.node_timeout_s)
        token = await cluster.membership.join_token(NodeRole.WORKER)
        address = _ip(node).strip("[]")
        if warning := await asyncio.to_thread(own_address.try_join_address, token.token, address):
            output.warn(warning)
        print(
            f"Cluster initialized: {node.name} ({_ip(node)}) is now a manager, and also runs tasks."
        )
        if not options.quiet:
            _print_join_command(token, _ip(node))
        if options.storage:
            output.note(SHARED_TRUST)
            await cluster.volumes.enable_shared()
        if options.autolock:
            print(f"\n{format_unlock_key(await cluster.autolock.enable())}")
        await cluster_restore.follow_if_restored(cluster, restored)

    _run_as_manager(machine, script)


def _print_join_command(token: GetJoinTokenResponse, address: str) -> None:
    print("\nTo add a worker, install Skep on it and run:\n")
    print(f"    skep join {token.token} {address}\n")
    if token.expires_at_ns is not None:
        print("The token expires; to get a current one, run 'skep join-token worker'.")
    print("To add a manager, run 'skep join-token manager' and follow the instructions.")


def _check_settings(machine: Layout, options: InitOptions) -> None:
    _check_cert_expiry(machine, options.cert_expiry)
    _parse_ports(options.wireguard_port)
    if options.cluster_name is not None:
        check_cluster_name(options.cluster_name)
    if pools := tuple(options.default_addr_pool):
        check_address_pools(pools, options.default_addr_pool_mask_length or 24)
    # Without systemd, the user enables storage later.
    if options.storage and host.has_systemd(machine) and not gluster.find_glusterd():
        raise Failure(f"--storage: {gluster.NOT_INSTALLED} on this machine", Exit.REFUSED)


def _create_cluster(
    machine: Layout,
    options: InitOptions,
    location: MeshLocation,
    use_mesh: bool | None,
    restored: ClusterBackup | None,
) -> None:
    addresses = _resolve_addresses(options, location, _external_address())
    restored_mtu = read_mesh_mtu(restored.database.tables) if restored else 0
    mesh_mtu = mesh.select_mtu(
        use_mesh=use_mesh, address=addresses.data, mtu=options.mesh_mtu, restored_mtu=restored_mtu
    )
    output.note("initializing a new cluster")
    if mesh_mtu and not (use_mesh or restored_mtu):
        output.note(f"{addresses.data} is a public address, so nodes will use an encrypted mesh")
    membership.init_cluster(
        machine,
        options.name or _hostname(),
        mesh.with_own_public_address(addresses) if mesh_mtu else addresses,
        membership.BootstrapConfig(
            tuple(options.default_addr_pool),
            options.default_addr_pool_mask_length,
            options.cert_expiry,
            restored,
            Availability(options.availability),
            mesh_mtu,
            _parse_ports(options.wireguard_port),
        ),
        output.warn,
    )


def _check_cert_expiry(machine: Layout, expiry_s: float | None) -> None:
    if machine.is_real and expiry_s is not None and expiry_s < MIN_CERT_EXPIRY_S:
        raise Failure("invalid --cert-expiry: must be at least 1h", Exit.USAGE)


def _parse_ports(wireguard_port: int | None) -> OverlayPorts:
    ports = OverlayPorts()
    if wireguard_port is None:
        return ports
    if not 0 < wireguard_port < 1 << 16 or wireguard_port in (ports.vxlan, layout.PORTS.control):
        raise Failure(
            f"invalid --wireguard-port {wireguard_port}: must be from 1 to 65535, other than "
            f"{ports.vxlan} and {layout.PORTS.control}",
            Exit.USAGE,
        )
    return ports._replace(wireguard=wireguard_port)


def _wait_until_ready(machine: Layout, command: str, *, is_manager: bool) -> Node:
    output.note("waiting for this node to become ready")
    # netproxy needs the node to be registered, so it is not to blame unless it fails by itself.
    readiness.wait_for_netproxy(machine, command, until_started=True)
    node = membership.wait_until_ready(machine, is_manager=is_manager)
    for problem in readiness.wait_for_netproxy(machine, command):
        output.warn(f"netproxy: {problem}")
    return node


def _resolve_addresses(options: NodeSetupOptions, location: MeshLocation, toward: str) -> Addresses:
    flags = (options.advertise_addr, options.listen_addr, options.data_path_addr)
    addresses = host.resolve_addresses(*flags, toward)
    return mesh.with_location(addresses, location, has_advertise_flag=bool(options.advertise_addr))


def _external_address() -> str:
    """Return the address that selects the interface. IPv4 is preferred."""
    use_ipv6 = not host.has_route(host.EXTERNAL_ADDRESS) and host.has_route(host.EXTERNAL_ADDRESS_6)
    return host.EXTERNAL_ADDRESS_6 if use_ipv6 else host.EXTERNAL_ADDRESS


def _load_backup(options: InitOptions) -> ClusterBackup | None:
    """Return the database to restore, or None without --restore. Raises Failure."""
    if options.restore is None:
        cluster_restore.reject_destination_flags(options)
        if options.key_file is not None:
            raise Failure("--key-file requires --restore", Exit.USAGE)
        return None
    if options.default_addr_pool or options.default_addr_pool_mask_length:
        raise Failure(
            "--default-addr-pool cannot be used with --restore: a restored cluster keeps its "
            "address pools",
            Exit.USAGE,
        )
    if this_machine().config_file(MANAGER).exists():
        raise Failure(
            "this machine is already a manager, and restoring a backup creates a new cluster: "
            "restore on another machine, or run 'skep leave' first. To resume an interrupted "
            "restore, run 'skep init' without --restore",
            Exit.REFUSED,
        )
    return cluster_restore.load(options.restore, options)


def _check_not_member(machine: Layout, command: str) -> None:
    """Raise Failure if the machine is already a node, unless resuming an interrupted `command`."""
    manager, agent = (
        layout.read(machine.config_file(MANAGER)),
        layout.read(machine.config_file(AGENT)),
    )
    is_first_manager = manager is not None and not manager.get("joins")
    if manager is None and agent is None:
        _check_no_former_node(machine)
        return
    # manager.json is written last, so if it is missing, nothing has been started yet.
    if command == "init" and (is_first_manager or (manager is None and not machine.has_tasks)):
        return
    name = (agent or manager or {}).get("name", "")
    raise Failure(
        f"this machine is already part of a cluster as node '{name}'; run 'skep leave' to leave it",
        Exit.REFUSED,
    )


def _check_no_former_node(machine: Layout) -> None:
    """Raise Failure if the machine has leftover data from a previous node."""
    if machine.has_database or machine.has_tasks:
        raise Failure(
            f"{machine.agent_state.parent} contains node data, but the node's configuration in "
            f"{machine.config} is missing; restore the configuration to keep this node, or run "
            "'skep leave' to delete the data",
            Exit.REFUSED,
        )


def _note_public_ports(node: Node) -> None:
    """Point out that a node exposes published ports. No plan shows those that already exist."""
    if list_public_sockets(node):
        output.note(
            f"{node.name} has a public address, and the cluster's published ports are open on it; "
            "to list them, run 'skep cluster status' on a manager"
        )


def _hostname() -> str:
    return socket.gethostname().partition(".")[0]


def _ip(node: Node) -> str:
    return node.control_address.rpartition(":")[0] or node.description.address


def _run_as_manager(machine: Layout, script: session.Script) -> None:
    """Run a script using the local manager's credentials."""
    config = layout.read(machine.config_file(MANAGER))
    assert config is not None

    async def run_script() -> None:
        async with client.connect(
            tuple(dict.fromkeys((layout.local_control_address(config), *layout.managers(machine)))),
            identity=str(machine.manager_identity),
            deadline_s=CALL_DEADLINE_S,
        ) as cluster:
            await script(cluster)

    asyncio.run(run_script())


# -------------------------------------------------------------------------------------- joining


def join(options: JoinOptions) -> None:
    """Join a cluster, or resume an interrupted `skep join`."""
    machine = this_machine()
    host.require_root(machine, "join")
    token = parse_token(sys.stdin.readline() if options.token == "-" else options.token)
    manager_host, port = _host_and_port(options.address)
    location = mesh.parse_location(options.public_addr, options.site)
    with host.locked(machine):
        agent = layout.read(machine.config_file(AGENT))
        if agent is not None:
            _check_same_cluster(machine, agent, token.root)
            repeated.check_settings(machine, location)
            is_manager = machine.config_file(MANAGER).exists()
        else:
            _check_no_former_node(machine)
            addresses = _resolve_addresses(options, location, _resolve_host(manager_host))
            output.note(f"joining the cluster via {manager_host}")
            try:
                is_manager = membership.join_cluster(
                    machine,
                    JoinTarget(token, manager_host, port),
                    options.name or _hostname(),
                    addresses,
                    Availability(options.availability),
                    output.warn,
                )
                if is_manager:
                    become_manager(machine, addresses.advertised, addresses.listening)
            except CallError as error:
                raise _join_failure(error) from None
        units = (*((MANAGER,) if is_manager else ()), NETPROXY, AGENT)
        readiness.forget_exit_reason(machine)
        if not host.start(machine, *units):
            _print_start_commands(machine, *units)
            return
        node = _wait_until_ready(machine, "join", is_manager=is_manager)
        for problem in readiness.wait_for_paths(machine):
            output.warn(problem)
    _note_public_ports(node)
    role = "a manager, and also runs tasks" if is_manager else "a worker"
    print(f"{node.name} ({_ip(node)}) joined the cluster as {role}.")


def _resolve_host(name: str) -> str:
    """Return a manager's IP address. IPv4 is preferred, if this machine has a route to it."""
    try:
        results = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        raise Failure(
            f"cannot resolve '{name}' to an IP address ({error.strerror}); use the manager's IP "
            "address, or fix the DNS record",
            Exit.UNREACHABLE,
        ) from None
    addresses = (str(result[4][0]) for result in results)
    return min(addresses, key=lambda address: (not host.has_route(address), ":" in address))


def _host_and_port(text: str) -> tuple[str, int]:
    if is_plain_ip(bare := text.removeprefix("[").removesuffix("]")):
        return bare, layout.PORTS.control
    host_part, colon, port = text.rpartition(":")
    if not colon:
        return text, layout.PORTS.control
    if ":" in host_part:
        return parse_address(text)
    if not host_part or not port.isdecimal():
        raise Failure(f"invalid address '{text}': must be HOST or HOST:PORT", Exit.USAGE)
    return host_part, int(port)


def _check_same_cluster(machine: Layout, agent: dict[str, str], root: bytes) -> None:
    """Raise Failure if this machine belongs to a different cluster than the token."""
    from skep.identity import certificates
    from skep.identity.adapters.credentials import Credentials

    if certificates.digest(Credentials(machine.agent_identity).tls_material.roots) != root:
        raise Failure(
            f"this machine is already part of another cluster as node '{agent['name']}'; run "
            "'skep leave' to leave it",
            Exit.REFUSED,
        )


def _join_failure(error: CallError) -> Failure:
    code = Exit.UNREACHABLE if error.code in (Code.UNAVAILABLE, Code.UNKNOWN) else Exit.REFUSED
    return Failure(error.message, code)


# -------------------------------------------------------------------------------------- leaving


def leave(options: LeaveOptions) -> None:
    """Remove this machine from its cluster and delete its data."""
    machine = this_machine()
    host.require_root(machine, "leave")
    cleanup = leaving.Cleanup(force=options.force)
    with contextlib.ExitStack() as stack:
        # The lock cannot be created on a disk that is full or read-only.
        with contextlib.suppress(*((OSError,) if options.force else ())):
            stack.enter_context(host.locked(machine))
        if not leaving.has_node_files(machine):
            print("this machine is not part of a cluster")
            return
        if options.force:
            # If this fails, the cluster rejects the request to leave, which is reported.
            with contextlib.suppress(Exception):
                _demote_self(machine)
        else:
            _prepare_to_leave(machine)
        output.note("stopping this node's tasks; each gets its stop grace period")
        leaving.leave(machine, cleanup)
    for leftover in cleanup.leftovers:
        output.warn(f"could not remove {leftover}")
    suffix = ", but not everything could be removed" if cleanup.leftovers else ""
    print(f"this machine left the cluster{suffix}")


def _prepare_to_leave(machine: Layout) -> None:
    """Demote this node. Raise Failure or OperationError if it can leave only with --force."""
    if layout.read(machine.config_file(MANAGER)) is None and machine.has_database:
        raise Failure(
            f"{machine.manager_state} contains a manager database, but "
            f"{machine.config_file(MANAGER)} is missing; use --force to delete the database",
            Exit.REFUSED,
        )
    if layout.read(machine.config_file(AGENT)) is not None:
        leaving.check_can_leave(machine)
    _demote_self(machine)


def _demote_self(machine: Layout) -> None:
    """Remove this machine's manager from the cluster, if it has one."""
    manager = layout.read(machine.config_file(MANAGER))
    if manager is None:
        return

    async def script(cluster: Cluster) -> None:
        await cluster.membership.set_role(manager["node_id"], NodeRole.WORKER)

    try:
        # An earlier attempt may already have demoted it.
        if membership.get_own_node(machine).control_address:
            _run_as_manager(machine, script)
    except (client.ClientError, CallError, Rejected) as error:
        if not leaving.is_removed(error):
            raise Failure(
                f"cannot remove this machine's manager: {error}; use --force to leave anyway. "
                "Removing the last manager erases all cluster state",
                Exit.REFUSED,
            ) from None


def _print_start_commands(machine: Layout, *units: str) -> None:
    """Print the commands that start the given units with the current Python interpreter."""
    print(
        f"Configuration written to {machine.config}. systemd is not available, so start these "
        "processes manually:\n"
    )
    for unit in units:
        module = _MODULES.get(unit, "skep.netproxy.main")
        print(f"  {sys.executable} -P -m {module} --config {machine.config_file(unit)}")


def _print_settings(machine: Layout, options: InitOptions) -> None:
    """Print follow-up commands for `skep init` options that require a running cluster."""
    name = (layout.read(machine.config_file(MANAGER)) or {}).get("name", "")
    commands = []
    # A restored database already has the node's availability set.
    if options.availability != Availability.ACTIVE.value and options.restore is None:
        commands.append(f"skep node update --availability {options.availability} {name}")
    if options.cluster_name:
        commands.append(f"skep cluster update --name {options.cluster_name}")
    if options.node_timeout_s is not None:
        commands.append(f"skep cluster update --node-timeout {options.node_timeout_s:g}s")
    if options.storage:
        commands.append("skep cluster update --storage")
    if options.autolock:
        commands.append("skep cluster update --autolock")
    if commands:
        print("\nWhen 'skep node ls' shows the node as ready, run:\n")
        print("\n".join(f"  {command}" for command in commands))
