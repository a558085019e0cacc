"""The plan of a local cluster: its nodes, their addresses, and the configuration of processes.

The loopback plan: the block B is a
multiple of 32, node k (1 to 31) has the address 127.B.0.k, tasks have 127.B.16-255.x, and node k's
virtual addresses are in 127.(B+k).0.0/16. Every node has an address of its own, so that the ports
can be the same on each.

With the kernel's data plane each node has a network namespace of its own instead, as if it were a
machine, and node k is 172.30.B.k on a bridge that this machine is on as well.
"""

from __future__ import annotations

import enum
import posixpath
import re
from collections.abc import Collection
from typing import Any, NamedTuple

import msgspec

from skep.domain.address import AGENT_METRICS_PORT, NETPROXY_METRICS_PORT
from skep.domain.spec.service import PROCESS
from skep.errors import Rejected
from skep.explain.text import counted
from skep.runtime.env import Ids

FORMAT = 1
# The folder in a cluster's that has its shared volumes.
SHARED = "shared"
BLOCK_STEP = 32
# Without 0, since 127.0.0.x has other uses.
BLOCKS = tuple(range(BLOCK_STEP, 256, BLOCK_STEP))
NODE_LIMIT = BLOCK_STEP - 1
# Part of the names of a folder, of processes, and of a network interface, which has 15 characters.
_NODE_NAME = re.compile("[A-Za-z0-9]{1,7}")


class Role(enum.Enum):
    """The role of a local node."""

    MANAGER = "manager"
    WORKER = "worker"


class Plane(enum.Enum):
    """The data plane of the nodes."""

    RELAY = "relay"
    KERNEL = "kernel"


class Kind(enum.Enum):
    """The processes of a node, by the module that each runs."""

    MANAGER = "skep.manager.main"
    AGENT = "skep.worker.main"
    NETPROXY = "skep.netproxy.main"


class Ports(msgspec.Struct, frozen=True, kw_only=True):
    """Ports below the kernel's ephemeral ones, and apart from those that services usually
    publish."""

    control: int = 7410
    raft: int = 7411
    manager_metrics: int = 7413
    agent_metrics: int = AGENT_METRICS_PORT
    netproxy_metrics: int = NETPROXY_METRICS_PORT


class LocalNode(msgspec.Struct, frozen=True, kw_only=True):
    """One node. `number` is k of the loopback plan; `raft_id` is 0 for workers. A manager `joins`
    if it was added later."""

    name: str
    role: Role
    number: int
    node_id: str
    raft_id: int = 0
    joins: bool = False


class LocalCluster(msgspec.Struct, frozen=True, kw_only=True):
    """cluster.json."""

    format: int = FORMAT
    name: str
    cluster_id: str
    block: int
    ports: Ports = Ports()
    nodes: tuple[LocalNode, ...]
    plane: Plane = Plane.RELAY
    # How the kernel plane implements virtual addresses and published ports: see netproxy's --vip
    # and --ports.
    vip: str = "auto"
    port_mode: str = "auto"
    # The engine of services that name none, and the address of the nodes' Docker engine.
    engine: str = PROCESS
    docker: str = ""

    def managers(self) -> tuple[LocalNode, ...]:
        """The managers."""
        return tuple(node for node in self.nodes if node.role is Role.MANAGER)

    def workers(self) -> tuple[LocalNode, ...]:
        """The workers."""
        return tuple(node for node in self.nodes if node.role is Role.WORKER)

    def host(self, node: LocalNode) -> str:
        """A node's own address."""
        if self.plane is Plane.KERNEL:
            return f"172.30.{self.block}.{node.number}"
        return f"127.{self.block}.0.{node.number}"

    def namespace(self, node: LocalNode) -> str:
        """The name of a node's network namespace (kernel plane)."""
        return f"skep-{self.block}-{node.name}"

    def control_addresses(self) -> tuple[str, ...]:
        """Where the managers take calls."""
        return tuple(f"{self.host(node)}:{self.ports.control}" for node in self.managers())


class LocalProcess(msgspec.Struct, frozen=True, kw_only=True):
    """One process of a node: "m1", "w1.agent", "w1.netproxy"."""

    name: str
    node: LocalNode
    kind: Kind


def even_warning(count: int) -> str:
    """A warning about an even number of managers; "" for an odd one."""
    if count % 2:
        return ""
    fewer = f"{count} managers tolerate no more failures than {count - 1}"
    return f"skep: warning: {fewer}; use an odd number"


class Wanted(NamedTuple):
    """The requested cluster; None is the default of new ones, and accepts any existing one."""

    managers: int | None = None
    workers: int | None = None
    plane: Plane | None = None
    vip: str = "auto"
    engine: str | None = None
    docker: str = ""
    port_mode: str = "auto"


def plan_cluster(name: str, wanted: Wanted, block: int, ids: Ids) -> LocalCluster:
    """A new cluster: managers m1, m2, ... and workers w1, w2, ... Raises Rejected."""
    managers = 3 if wanted.managers is None else wanted.managers
    workers = 3 if wanted.workers is None else wanted.workers
    if managers < 1:
        raise Rejected("a cluster needs at least one manager; use --managers 1 or more")
    if workers < 0 or managers + workers > NODE_LIMIT:
        raise Rejected(
            f"{counted(managers, 'manager')} and {counted(workers, 'worker')} are not possible; "
            f"a local cluster has up to {NODE_LIMIT} nodes in all"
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
        plane=wanted.plane or Plane.RELAY,
        vip=wanted.vip,
        port_mode=wanted.port_mode,
        engine=wanted.engine or PROCESS,
        docker=wanted.docker,
    )


def with_manager(cluster: LocalCluster, name: str | None, ids: Ids) -> LocalCluster:
    """Add a manager, as the last of the nodes. Raises Rejected."""
    names = {node.name for node in cluster.nodes}
    if name is not None and not _NODE_NAME.fullmatch(name):
        raise Rejected(f"'{name}' can't be a local manager's name; use up to 7 letters and digits")
    if name in names:
        raise Rejected(f"cluster '{cluster.name}' has a node '{name}' already; choose another name")
    if len(cluster.nodes) >= NODE_LIMIT:
        raise Rejected(f"a local cluster has up to {NODE_LIMIT} nodes in all")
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


def without(cluster: LocalCluster, node: LocalNode) -> LocalCluster:
    """Remove a node."""
    rest = tuple(each for each in cluster.nodes if each != node)
    return msgspec.structs.replace(cluster, nodes=rest)


def with_new_id(cluster: LocalCluster, node: LocalNode, ids: Ids) -> LocalCluster:
    """Give a node a new id, so that it is a new node."""
    renewed = msgspec.structs.replace(node, node_id=ids.new_id())
    nodes = tuple(renewed if each == node else each for each in cluster.nodes)
    return msgspec.structs.replace(cluster, nodes=nodes)


def choose_block(taken: Collection[int]) -> int:
    """The smallest free block. Raises Rejected when there is none."""
    for block in BLOCKS:
        if block not in taken:
            return block
    raise Rejected(
        f"all {len(BLOCKS)} loopback blocks of this machine are taken by other clusters; "
        "remove one with 'skep down --name NAME'"
    )


def read_cluster(data: bytes) -> LocalCluster:
    """cluster.json's content. Raises Rejected."""
    try:
        cluster = msgspec.json.decode(data, type=LocalCluster)
    except msgspec.DecodeError as error:
        raise Rejected(f"not a cluster file: {error}") from None
    if cluster.format > FORMAT:
        raise Rejected(
            f"written by a newer skep (format {cluster.format}, this one knows {FORMAT}); "
            "use that skep"
        )
    return cluster


def processes(cluster: LocalCluster) -> tuple[LocalProcess, ...]:
    """All processes, managers first."""
    found = [LocalProcess(name=n.name, node=n, kind=Kind.MANAGER) for n in cluster.managers()]
    for node in cluster.workers():
        found += [
            LocalProcess(name=f"{node.name}.agent", node=node, kind=Kind.AGENT),
            LocalProcess(name=f"{node.name}.netproxy", node=node, kind=Kind.NETPROXY),
        ]
    return tuple(found)


def named(cluster: LocalCluster, names: Collection[str]) -> tuple[LocalProcess, ...]:
    """The processes of these names; a worker's name stands for both of its. Raises Rejected."""
    known = processes(cluster)
    for name in names:
        if not any(name in (process.name, process.node.name) for process in known):
            listed = ", ".join(process.name for process in known)
            raise Rejected(f"no process '{name}' in cluster '{cluster.name}'; there are {listed}")
    return tuple(p for p in known if p.name in names or p.node.name in names)


def address_of(cluster: LocalCluster, process: LocalProcess) -> str:
    """The address of a process; agents and netproxies only have one for metrics."""
    ports = cluster.ports
    port = {
        Kind.MANAGER: ports.control,
        Kind.AGENT: ports.agent_metrics,
        Kind.NETPROXY: ports.netproxy_metrics,
    }[process.kind]
    return f"{cluster.host(process.node)}:{port}"


def metrics_of(cluster: LocalCluster, process: LocalProcess) -> str:
    """The address of a process's metrics."""
    ports = cluster.ports
    port = {
        Kind.MANAGER: ports.manager_metrics,
        Kind.AGENT: ports.agent_metrics,
        Kind.NETPROXY: ports.netproxy_metrics,
    }[process.kind]
    return f"{cluster.host(process.node)}:{port}"


def config_of(cluster: LocalCluster, process: LocalProcess, folder: str) -> dict[str, Any]:
    """The configuration of a process. `folder` is the absolute path of the node's folder."""
    node, host, ports = process.node, cluster.host(process.node), cluster.ports
    config: dict[str, Any] = {
        "name": node.name,
        "node_id": node.node_id,
        "cluster_id": cluster.cluster_id,
        "metrics": metrics_of(cluster, process),
        "identity": f"{folder}/identity",
    }
    if process.kind is Kind.MANAGER:
        return config | {
            "is_local": True,
            "raft_id": node.raft_id,
            "block": cluster.block,
            "default_engine": cluster.engine,
            "control": f"{host}:{ports.control}",
            "raft": f"{host}:{ports.raft}",
            "data_dir": f"{folder}/raft",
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
    attach = f"unix:{folder}/attach.sock"
    if process.kind is Kind.AGENT:
        if cluster.docker:
            config |= {"docker": cluster.docker, "containers_dir": f"{folder}/containers"}
        return config | {
            "shared_dir": shared_folder(folder),
            "netproxy": attach,
            "data_dir": f"{folder}/agent",
            "tasks_dir": f"{folder}/tasks",
        }
    if cluster.vip != "auto":
        config["vip"] = cluster.vip
    if cluster.port_mode != "auto":
        config["ports"] = cluster.port_mode
    return config | {"attach": attach, "state_dir": f"{folder}/netproxy"}


def shared_folder(node_folder: str) -> str:
    """The folder that all nodes of a cluster share, by the folder of one of them."""
    return posixpath.normpath(posixpath.join(node_folder, "..", "..", SHARED))


def arguments_of(
    process: LocalProcess, config: dict[str, Any], config_path: str
) -> tuple[str, ...]:
    """The command line after the interpreter."""
    # -P ignores a folder called "skep" in the current one.
    start = ("-P", "-m", process.kind.value)
    if process.kind is not Kind.NETPROXY:
        return (*start, "--config", config_path)
    flags: list[str] = []
    for key, value in config.items():
        text = ",".join(value) if isinstance(value, list) else str(value)
        flags += [f"--{key.replace('_', '-')}", text]
    return (*start, *flags)


def is_ours(arguments: tuple[str, ...], wanted: tuple[str, ...]) -> bool:
    """Whether a running process was started by `wanted`: it has the same module and the same last
    value, which no other node has."""
    mark = wanted[-1]
    return wanted[2] in arguments[:5] and mark in arguments
