"""Cluster membership of this machine: initialize and join."""

from __future__ import annotations

import asyncio
import random
import shutil
import time
from ipaddress import IPv4Network
from typing import NamedTuple

from skep.client.adapters.join import call, join
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, NETPROXY, Addresses, Layout, NodeSettings
from skep.domain.base import ClusterId, NodeId, replace
from skep.domain.host_networks import format_routes
from skep.domain.identity import Identity, Role
from skep.domain.messages.joining import (
    GetOwnNodeRequest,
    JoinRequest,
)
from skep.domain.rows.nodes import (
    Availability,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
    OverlayPorts,
)
from skep.domain.rows.objects import DEFAULT_ADDRESS_POOLS, DEFAULT_SUBNET_PREFIX, Cluster
from skep.domain.spec.service import DOCKER, PROCESS
from skep.errors import CallError, Code, ErrorKind, OperationError
from skep.identity import authority, certificates
from skep.identity.adapters.credentials import (
    Credentials,
    replace_file,
    write_identity,
)
from skep.machine import pools
from skep.machine.managerdisk import write_initial_database
from skep.machine.preflight.checks import Warn, check_init, check_join
from skep.machine.preflight.local import NodePlan
from skep.machine.target import JoinTarget, connecting
from skep.manager.database.store.core.command import Database
from skep.manager.operations.recovery.core.database import ClusterBackup, build_database
from skep.manager.orchestration.allocator.core.ingress import list_cluster_ranges
from skep.manager.orchestration.identity.core.joining import (
    node_id_of,
    raft_id_of,
    validate_node_name,
)
from skep.manager.server.adapters.authority import write_bootstrap_ca
from skep.nodesetup import host
from skep.nodesetup.manager import write_manager
from skep.runtime.env import RandomIds

# Daemons start in about a second, but can take longer on a busy machine.
START_DEADLINE_S = 60.0
POLL_INTERVAL_S = 0.1


class BootstrapConfig(NamedTuple):
    """The settings of a new cluster. See `Cluster` and `Authority`."""

    address_pools: tuple[str, ...] = ()
    subnet_prefix: int | None = None
    certificate_life_s: float | None = None
    backup: ClusterBackup | None = None
    availability: Availability = Availability.ACTIVE
    mesh_mtu: int = 0
    ports: OverlayPorts = OverlayPorts()


# -------------------------------------------------------------------------------- initialization


def init_cluster(
    paths: Layout, name: str, addresses: Addresses, config: BootstrapConfig, warn: Warn
) -> None:
    """Check this machine, and write the configuration for a new cluster without starting it.

    manager.json is written last.

    Raises:
        OperationError: A preflight check failed, or the backup cannot be restored.
        Rejected: The name is invalid.
    """
    plane = _select_plane(paths)
    validate_node_name(name)
    check_init(paths, NodePlan(addresses, True, True, config.mesh_mtu, config.ports), warn)
    ids, wall_ns = RandomIds(random.SystemRandom()), time.time_ns()
    cluster_id = ClusterId(ids.new_id())
    block, database = layout.block_of(addresses.advertised), None
    if config.backup is not None:
        database = build_database(config.backup, cluster_id, block, wall_ns)
    ranges = _select_ranges(paths, config, database, warn)
    issuer = authority.create_authority(cluster_id, wall_ns, ids)
    if config.certificate_life_s is not None:
        issuer = replace(issuer, node_lifetime_s=int(config.certificate_life_s))
    # An interrupted command may have left a restored database that no manager has used.
    shutil.rmtree(paths.manager_state / "raft", ignore_errors=True)
    host.create_directories(paths)
    host.create_manager_directories(paths)
    key, manager_key = certificates.new_key(), certificates.new_key()
    node_id = node_id_of(certificates.key_digest(certificates.public_key(key)))
    for directory, role, private_key in (
        (paths.agent_identity, Role.WORKER, key),
        (paths.manager_identity, Role.MANAGER, manager_key),
    ):
        identity = Identity(cluster_id=cluster_id, role=role, name=node_id)
        issued = authority.issue(issuer, certificates.public_key(private_key), identity, wall_ns)
        write_identity(directory, issued, private_key)
    write_bootstrap_ca(paths.manager_identity, issuer)
    docker = host.docker_address() if paths.is_real else ""
    # A machine behind NAT often cannot reach its own public address.
    bound = addresses.data if addresses.listening in ("0.0.0.0", "::") else addresses.listening
    own_manager = bound if config.mesh_mtu else addresses.advertised
    settings = NodeSettings(
        name=name,
        node_id=node_id,
        cluster_id=cluster_id,
        addresses=addresses,
        managers=(layout.control_address(own_manager),),
        plane=plane,
        docker=docker,
        mesh_mtu=config.mesh_mtu,
        ports=config.ports,
        egress_subnet=ranges.egress_subnet,
    )
    _write_worker(paths, settings, warn)
    extra: dict[str, object] = {"default_engine": DOCKER if docker else PROCESS}
    extra |= {"address_pools": ranges.pools, "initial_routes": ranges.routes}
    if config.subnet_prefix is not None:
        extra["subnet_prefix"] = config.subnet_prefix
    if config.mesh_mtu:
        extra["mesh_mtu"] = config.mesh_mtu
    raft_id = raft_id_of(certificates.key_digest(certificates.public_key(manager_key)))
    if config.backup is not None and database is not None:
        _restore(paths, settings, database, config.backup, config.availability)
    write_manager(paths, layout.manager_config(paths, settings, raft_id, extra, block))


class _Ranges(NamedTuple):
    pools: tuple[str, ...]
    egress_subnet: str = ""
    routes: str = ""


def _select_ranges(
    paths: Layout, config: BootstrapConfig, restored: Database | None, warn: Warn
) -> _Ranges:
    """Keep a new cluster's routes out of this machine's networks. Raises OperationError."""
    if not paths.is_real:
        return _Ranges(config.address_pools)
    used, address_pools = pools.read_used_networks(), config.address_pools
    if restored is not None:
        if change := pools.adapt_restored_ingress(restored.tables, used):
            warn(change)
        egress = pools.select_egress_subnet(used, list_cluster_ranges(restored.tables))
        return _Ranges((), egress)
    prefix = config.subnet_prefix or DEFAULT_SUBNET_PREFIX
    if not address_pools and (address_pools := pools.select_pools(used, prefix)):
        warn(
            f"the default address pool, {DEFAULT_ADDRESS_POOLS[0]}, overlaps this machine's "
            f"networks; using {address_pools[0]} instead"
        )
    # The allocator avoids the egress subnet, but a small pool cannot spare it.
    small_pools = (pool for pool in map(IPv4Network, address_pools) if pool.prefixlen > 16)
    egress = pools.select_egress_subnet(used, small_pools)
    routes = format_routes((*used, IPv4Network(egress)))
    pools.check_new_cluster(address_pools, prefix, routes, used)
    return _Ranges(address_pools, egress, routes)


def _restore(
    paths: Layout,
    settings: NodeSettings,
    database: Database,
    backup: ClusterBackup,
    availability: Availability,
) -> None:
    """Write a restored database for the manager, adding this node so that services can start."""
    now_ns = time.time_ns()
    (cluster,) = database.tables.all(Cluster)
    database.tables.put(replace(cluster, mesh_mtu=settings.mesh_mtu))
    previous = backup.database.tables.named(Node, settings.name)
    description = NodeDescription(hostname=settings.name, address=settings.addresses.advertised)
    database.tables.put(
        Node(
            id=NodeId(settings.node_id),
            name=settings.name,
            role=NodeRole.WORKER,
            description=description,
            labels=previous.labels if previous else (),
            availability=availability,
            created_at_ns=now_ns,
            updated_at_ns=now_ns,
        )
    )
    with host.manager_files(paths) as directory:
        write_initial_database(directory, database)


def _select_plane(paths: Layout) -> str:
    """Return the data plane for this node.

    The relay is only for nodes that share a machine, as in tests.

    Raises:
        OperationError: The machine cannot isolate networks.
    """
    if not paths.is_real:
        return "relay"
    if problem := host.plane_problem():
        raise OperationError(
            f"this machine cannot isolate service networks: {problem}; then run the command again",
            ErrorKind.REFUSED,
        )
    return "kernel"


def setup_docker(warn: Warn) -> None:
    """Configure Docker to run Skep's containers."""
    from skep.worker.engine.docker.adapters import live_restore, setup

    setup.install(setup.INSTALL_DIR)
    is_changed = setup.configure(setup.DAEMON_FILE, setup.INSTALL_DIR / setup.PROGRAM)
    pid = setup.find_dockerd_pid(setup.PID_FILE)
    outcome = live_restore.enable_live_restore(setup.DAEMON_FILE, setup.INSTALL_DIR, pid)
    if pid is not None and (is_changed or outcome.is_changed):
        setup.reload_dockerd(pid)
    if outcome.is_changed:
        warn(f"{setup.DAEMON_FILE}: {outcome.message}")


def _write_worker(paths: Layout, settings: NodeSettings, warn: Warn) -> None:
    if settings.docker:
        setup_docker(warn)
    host.write(paths.config_file(NETPROXY), layout.netproxy_config(paths, settings))
    host.write(paths.config_file(AGENT), layout.agent_config(paths, settings))


# -------------------------------------------------------------------------------------- joining


def join_cluster(  # noqa: PLR0913 - the node's settings
    paths: Layout,
    target: JoinTarget,
    name: str,
    addresses: Addresses,
    availability: Availability,
    warn: Warn,
) -> bool:
    """Check this machine, join a cluster as a worker, and write the node's configuration.

    Until agent.json exists, the call can be retried and reuses the same key.

    Returns:
        Whether the node should also become a manager.

    Raises:
        OperationError: The manager is unreachable, or a preflight check failed.
        CallError: The manager rejected the request.
    """
    plane = _select_plane(paths)
    addresses, ports, egress_subnet = check_join(paths, target, name, addresses, warn)
    host.create_directories(paths)
    key_path = paths.agent_identity / "key.pem"
    if not key_path.exists():
        replace_file(key_path, certificates.new_key())
    key = key_path.read_bytes()
    request = JoinRequest(
        public_key=certificates.public_key(key),
        name=name,
        address=addresses.data,
        availability=availability,
        mesh=addresses.location,
    )
    with connecting(target):
        response = asyncio.run(join(target.token, target.host, target.port, request))
    write_identity(paths.agent_identity, response.identity)
    settings = NodeSettings(
        name=name,
        node_id=response.node_id,
        cluster_id=response.cluster_id,
        addresses=addresses,
        managers=response.managers,
        plane=plane,
        docker=host.docker_address() if paths.is_real else "",
        mesh_mtu=response.mesh_mtu,
        ports=ports,
        egress_subnet=egress_subnet,
    )
    _write_worker(paths, settings, warn)
    return response.is_manager


# -------------------------------------------------------------------------------------- waiting


def get_own_node(paths: Layout) -> Node:
    """Fetch this node's record from the cluster. Raise CallError if the call fails."""
    credentials, request = Credentials(paths.agent_identity), GetOwnNodeRequest()
    return asyncio.run(call(layout.managers(paths), credentials, "GetOwnNode", request, Node))


def wait_until_ready(paths: Layout, *, is_manager: bool) -> Node:
    """Wait until the node is ready for tasks and, if it is a manager, its manager is running.

    Raises:
        OperationError: The node is not ready within `START_DEADLINE_S`.
    """
    deadline = time.monotonic() + START_DEADLINE_S
    reason = ""
    while time.monotonic() < deadline:
        try:
            node = get_own_node(paths)
            if node.state is NodeState.READY and (node.control_address or not is_manager):
                return node
            reason = f"its state is {node.state.value}"
        except CallError as error:
            if error.code is not Code.UNAVAILABLE and error.code is not Code.PERMISSION_DENIED:
                raise
            reason = error.message
        time.sleep(POLL_INTERVAL_S)
    raise OperationError(
        f"this node is not ready after {START_DEADLINE_S:g} s: {reason}; see 'journalctl -u "
        f"{AGENT} -u {NETPROXY} -u {MANAGER}'",
        ErrorKind.TIMED_OUT,
    )
