"""The topology of a local cluster: its nodes, their addresses, and their configuration.

With the relay data plane, each cluster has a loopback block B, which is a multiple of 32. Node k (1
to 31) has the address 127.B.0.k, tasks use 127.B.16-255.x, and the virtual IPs of node k are in
127.(B+k).0.0/16. Because every node has a distinct address, all nodes can use the same ports.

With the kernel data plane, each node runs in a separate network namespace instead, like a separate
machine. Node k is 172.30.B.k on a bridge that the host is also attached to.
"""

from __future__ import annotations

import enum
import posixpath
from collections.abc import Collection
from typing import Any, NamedTuple

import msgspec

from skep.domain.address import (
    AGENT_METRICS_PORT,
    CONTROL_PORT,
    MANAGER_METRICS_PORT,
    NETPROXY_METRICS_PORT,
    RAFT_PORT,
)
from skep.domain.spec.service import PROCESS
from skep.errors import Rejected
from skep.explain.text import pluralize
from skep.patterns import Pattern
from skep.runtime.env import Ids

FORMAT = 1
# The subdirectory of a cluster's directory that holds its shared volumes.
SHARED = "shared"
BLOCK_STEP = 32
# Block 0 is excluded, because 127.0.0.x is used for other purposes.
BLOCKS = tuple(range(BLOCK_STEP, 256, BLOCK_STEP))
NODE_LIMIT = BLOCK_STEP - 1
# Node names are used in directory, process and interface names. Interface names are limited to 15
# characters.
_NODE_NAME = Pattern("[A-Za-z0-9]{1,7}")


class Role(enum.Enum):
    """The role of a local node."""

    MANAGER = "manager"
    WORKER = "worker"


class Plane(enum.Enum):
    """The data plane of the nodes."""

    RELAY = "relay"
    KERNEL = "kernel"


class Kind(enum.Enum):
    """The type of a node process. Each value is the Python module to run."""

    MANAGER = "skep.manager.main"
    AGENT = "skep.worker.main"
    NETPROXY = "skep.netproxy.main"


class Ports(msgspec.Struct, frozen=True, kw_only=True):
    """Default ports, chosen to avoid the ephemeral range and commonly published ports."""

    control: int = CONTROL_PORT
    raft: int = RAFT_PORT
    manager_metrics: int = MANAGER_METRICS_PORT
    agent_metrics: int = AGENT_METRICS_PORT
    netproxy_metrics: int = NETPROXY_METRICS_PORT


class LocalNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node of a local cluster."""

    name: str
    role: Role
    number: int
    """The node's number, from which its address is derived."""
    node_id: str
    raft_id: int = 0
    """Raft ID of a manager, or 0 for a worker."""
    joins: bool = False
    """Whether this manager was added after the cluster was created."""


class LocalCluster(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of cluster.json."""

    format: int = FORMAT
    name: str
    cluster_id: str
    block: int
    ports: Ports = Ports()
    nodes: tuple[LocalNode, ...]
    plane: Plane = Plane.RELAY
    # How the kernel data plane implements virtual IPs and published ports. See netproxy's --vip and
    # --ports.
    vip: str = "auto"
    port_mode: str = "auto"
    # The default engine for services, and the address of the nodes' Docker engine.
    engine: str = PROCESS
    docker: str = ""

    def managers(self) -> tuple[LocalNode, ...]:
        """Return the manager nodes."""
        return tuple(node for node in self.nodes if node.role is Role.MANAGER)

    def workers(self) -> tuple[LocalNode, ...]:
        """Return the worker nodes."""
        return tuple(node for node in self.nodes if node.role is Role.WORKER)

    def host(self, node: LocalNode) -> str:
        """Return a node's IP address."""
        if self.plane is Plane.KERNEL:
            return f"172.30.{self.block}.{node.number}"
        return f"127.{self.block}.0.{node.number}"

    def namespace(self, node: LocalNode) -> str:
        """Return the name of a node's network namespace (kernel data plane only)."""
        return f"skep-{self.block}-{node.name}"

    def control_addresses(self) -> tuple[str, ...]:
        """Return the control API addresses of the managers."""
        return tuple(f"{self.host(node)}:{self.ports.control}" for node in self.managers())


class LocalProcess(msgspec.Struct, frozen=True, kw_only=True):
    """A process of a local node, such as "m1", "w1.agent" or "w1.netproxy"."""

    name: str
    node: LocalNode
    kind: Kind


def even_warning(count: int) -> str:
    """Return a warning if the number of managers is even, or "" if it is odd."""
    if count % 2:
        return ""
    fewer = f"{count} managers tolerate no more failures than {count - 1}"
    return f"skep: warning: {fewer}; use an odd number"


class ClusterOptions(NamedTuple):
    """Options for a local cluster.

    None selects the default for a new cluster, and matches any value in an existing one.
    """

    managers: int | None = None
    workers: int | None = None
    plane: Plane | None = None
    vip: str = "auto"
    engine: str | None = None
    docker: str = ""
    port_mode: str = "auto"


def plan_cluster(name: str, options: ClusterOptions, block: int, ids: Ids) -> LocalCluster:
    """Plan a new cluster with managers m1, m2, ... and workers w1, w2, ...

    Raises:
        Rejected: There is no manager, or the number of nodes is out of range.
    """
    managers = 3 if options.managers is None else options.managers
    workers = 3 if options.workers is None else options.workers
    if managers < 1:
        raise Rejected("a cluster needs at least one manager; use --managers 1 or more")
    if workers < 0 or managers + workers > NODE_LIMIT:
        raise Rejected(
            f"cannot create {pluralize(managers, 'manager')} and {pluralize(workers, 'worker')}: a "
            f"local cluster supports at most {NODE_LIMIT} nodes"
        )
    nodes = [
        LocalNode(
            name=f"m{number}",
            role=Role.MANAGER,
            number=number,
            node_id=ids.new_id(),
            raft_id=ids.new_raft_id(),
        )
        for number in range(1, managers + 1)
    ]
    nodes += [
        LocalNode(
            name=f"w{number}", role=Role.WORKER, number=managers + number, node_id=ids.new_id()
        )
        for number in range(1, workers + 1)
    ]
    return LocalCluster(
        name=name,
        cluster_id=ids.new_id(),
        block=block,
        nodes=tuple(nodes),
        plane=options.plane or Plane.RELAY,
        vip=options.vip,
        port_mode=options.port_mode,
        engine=options.engine or PROCESS,
        docker=options.docker,
    )


def with_manager(cluster: LocalCluster, name: str | None, ids: Ids) -> LocalCluster:
    """Return the cluster with a new manager appended to its nodes.

    Raises:
        Rejected: The name is invalid or already in use, or the cluster is full.
    """
    names = {node.name for node in cluster.nodes}
    if name is not None and not _NODE_NAME.fullmatch(name):
        raise Rejected(f"invalid manager name '{name}': must be at most 7 letters and digits")
    if name in names:
        raise Rejected(
            f"node '{name}' already exists in cluster '{cluster.name}'; choose another name"
        )
    if len(cluster.nodes) >= NODE_LIMIT:
        raise Rejected(f"a local cluster supports at most {NODE_LIMIT} nodes")
    numbers = {node.number for node in cluster.nodes}
    node = LocalNode(
        name=name or next(f"m{n}" for n in range(1, NODE_LIMIT + 2) if f"m{n}" not in names),
        role=Role.MANAGER,
        number=next(n for n in range(1, NODE_LIMIT + 1) if n not in numbers),
        node_id=ids.new_id(),
        raft_id=ids.new_raft_id(),
        joins=True,
    )
    return msgspec.structs.replace(cluster, nodes=(*cluster.nodes, node))


def without_node(cluster: LocalCluster, node: LocalNode) -> LocalCluster:
    """Return the cluster without the given node."""
    remaining = tuple(member for member in cluster.nodes if member != node)
    return msgspec.structs.replace(cluster, nodes=remaining)


def with_new_id(cluster: LocalCluster, node: LocalNode, ids: Ids) -> LocalCluster:
    """Return the cluster with a new ID for the node, so that it joins as a new node."""
    renewed = msgspec.structs.replace(node, node_id=ids.new_id())
    nodes = tuple(renewed if member == node else member for member in cluster.nodes)
    return msgspec.structs.replace(cluster, nodes=nodes)


def choose_block(taken: Collection[int]) -> int:
    """Return the lowest free block. Raise Rejected if all blocks are in use."""
    for block in BLOCKS:
        if block not in taken:
            return block
    raise Rejected(
        f"all {len(BLOCKS)} loopback blocks on this machine are in use by other clusters; remove "
        "one with 'skep local down --name NAME'"
    )


def read_cluster(data: bytes) -> LocalCluster:
    """Parse cluster.json. Raise Rejected if it is invalid or was written by a newer version."""
    try:
        cluster = msgspec.json.decode(data, type=LocalCluster)
    except msgspec.DecodeError as error:
        raise Rejected(f"invalid cluster file: {error}") from None
    if cluster.format > FORMAT:
        raise Rejected(
            f"written by a newer version of skep (format {cluster.format}; this version supports "
            f"{FORMAT}); upgrade skep"
        )
    return cluster


def processes(cluster: LocalCluster) -> tuple[LocalProcess, ...]:
    """Return all processes of the cluster, managers first."""
    result = [LocalProcess(name=n.name, node=n, kind=Kind.MANAGER) for n in cluster.managers()]
    for node in cluster.workers():
        result += [
            LocalProcess(name=f"{node.name}.agent", node=node, kind=Kind.AGENT),
            LocalProcess(name=f"{node.name}.netproxy", node=node, kind=Kind.NETPROXY),
        ]
    return tuple(result)


def select_processes(cluster: LocalCluster, names: Collection[str]) -> tuple[LocalProcess, ...]:
    """Return the named processes. A worker's name selects both its agent and its netproxy.

    Raises:
        Rejected: A name matches no process.
    """
    all_processes = processes(cluster)
    for name in names:
        if not any(name in (process.name, process.node.name) for process in all_processes):
            available = ", ".join(process.name for process in all_processes)
            raise Rejected(
                f"process '{name}' not found in cluster '{cluster.name}'; available processes: "
                f"{available}"
            )
    return tuple(p for p in all_processes if p.name in names or p.node.name in names)


def address_of(cluster: LocalCluster, process: LocalProcess) -> str:
    """Return a manager's control address, or the metrics address of an agent or netproxy."""
    ports = cluster.ports
    port = {
        Kind.MANAGER: ports.control,
        Kind.AGENT: ports.agent_metrics,
        Kind.NETPROXY: ports.netproxy_metrics,
    }[process.kind]
    return f"{cluster.host(process.node)}:{port}"


def metrics_address(cluster: LocalCluster, process: LocalProcess) -> str:
    """Return the address at which a process serves metrics."""
    ports = cluster.ports
    port = {
        Kind.MANAGER: ports.manager_metrics,
        Kind.AGENT: ports.agent_metrics,
        Kind.NETPROXY: ports.netproxy_metrics,
    }[process.kind]
    return f"{cluster.host(process.node)}:{port}"


def config_of(cluster: LocalCluster, process: LocalProcess, node_dir: str) -> dict[str, Any]:
    """Return the configuration of a process. `node_dir` must be an absolute path."""
    node, host, ports = process.node, cluster.host(process.node), cluster.ports
    config: dict[str, Any] = {
        "name": node.name,
        "node_id": node.node_id,
        "cluster_id": cluster.cluster_id,
        "metrics": metrics_address(cluster, process),
        "identity": f"{node_dir}/identity",
    }
    if process.kind is Kind.MANAGER:
        return config | {
            "is_local": True,
            "raft_id": node.raft_id,
            "block": cluster.block,
            "default_engine": cluster.engine,
            "control": f"{host}:{ports.control}",
            "raft": f"{host}:{ports.raft}",
            "data_dir": f"{node_dir}/raft",
            "peers": {
                str(peer.raft_id): {
                    "raft": f"{cluster.host(peer)}:{ports.raft}",
                    "control": f"{cluster.host(peer)}:{ports.control}",
                    "node_id": peer.node_id,
                    "name": peer.name,
                }
                for peer in cluster.managers()
                if peer.name != node.name and not peer.joins and not node.joins
            },
            **({"joins": True} if node.joins else {}),
        }
    config |= {
        "address": host,
        "managers": list(cluster.control_addresses()),
        "plane": cluster.plane.value,
    }
    attach = f"unix:{node_dir}/attach.sock"
    if process.kind is Kind.AGENT:
        if cluster.docker:
            config |= {"docker": cluster.docker, "containers_dir": f"{node_dir}/containers"}
        return config | {
            "shared_dir": shared_dir(node_dir),
            "netproxy": attach,
            "data_dir": f"{node_dir}/agent",
            "tasks_dir": f"{node_dir}/tasks",
        }
    if cluster.vip != "auto":
        config["vip"] = cluster.vip
    if cluster.port_mode != "auto":
        config["ports"] = cluster.port_mode
    return config | {"attach": attach, "state_dir": f"{node_dir}/netproxy"}


def shared_dir(node_dir: str) -> str:
    """Return the cluster's shared directory, given the directory of any node."""
    return posixpath.normpath(posixpath.join(node_dir, "..", "..", SHARED))


def arguments_of(
    process: LocalProcess, config: dict[str, Any], config_path: str
) -> tuple[str, ...]:
    """Return the interpreter arguments that start a process."""
    # -P keeps a "skep" directory in the working directory from shadowing the package.
    start = ("-P", "-m", process.kind.value)
    if process.kind is not Kind.NETPROXY:
        return (*start, "--config", config_path)
    flags: list[str] = []
    for key, value in config.items():
        text = ",".join(value) if isinstance(value, list) else str(value)
        flags += [f"--{key.replace('_', '-')}", text]
    return (*start, *flags)


def matches_arguments(arguments: tuple[str, ...], expected: tuple[str, ...]) -> bool:
    """Return whether a running process was started with the `expected` arguments.

    The module and the last argument, which is unique to the node, must match.
    """
    last_argument = expected[-1]
    return expected[2] in arguments[:5] and last_argument in arguments
