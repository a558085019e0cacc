"""The cluster and the manager that answers, as Docker shows a Swarm and its own daemon."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.authority import NODE_LIFE_S
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import DEFAULT_ADDRESS_POOLS, Cluster, Task, UnlockKey
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Code
from skep.listing.docker import metadata
from skep.manager.dockerapi.core.facts import API_VERSION, OLDEST_API, Facts
from skep.manager.dockerapi.core.images import images_in_use
from skep.manager.dockerapi.core.nodes import authority_of, tls_info
from skep.manager.identity.core.rotation import is_rotating
from skep.manager.store.core.tables import View

# What Docker shows of settings that Skep doesn't have: its own defaults.
_RAFT = {
    "SnapshotInterval": 10_000,
    "KeepOldSnapshots": 0,
    "LogEntriesForSlowFollowers": 500,
    "ElectionTick": 10,
    "HeartbeatTick": 1,
}
_HEARTBEAT_NS = 2 * SECOND_NS
_VXLAN_PORT = 4789


def swarm_object(
    view: View, facts: Facts, tokens: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """The cluster. `tokens` are those to join with, by "Worker" and "Manager". Raises CallError in
    a cluster that is just being founded."""
    cluster = cluster_of(view)
    found: dict[str, Any] = {
        **metadata(cluster, index=cluster_index(view)),
        "Spec": cluster_spec(view),
        "TLSInfo": tls_info(view) or {},
        "RootRotationInProgress": _is_rotating(view),
        "DefaultAddrPool": list(cluster.address_pools or DEFAULT_ADDRESS_POOLS),
        "SubnetSize": cluster.subnet_prefix,
        "DataPathPort": _VXLAN_PORT,
    }
    if tokens is not None:
        found["JoinTokens"] = dict(tokens)
    return found


def cluster_of(view: View) -> Cluster:
    """The cluster's row. Raises CallError while there is none."""
    for cluster in view.all(Cluster):
        return cluster
    raise CallError(Code.UNAVAILABLE, "the cluster is just being founded; try again")


def cluster_spec(view: View) -> dict[str, Any]:
    """The cluster's settings, as clients read them and send them back."""
    authority = authority_of(view)
    life_s = NODE_LIFE_S if authority is None else authority.node_life_s
    count = 0 if authority is None else authority.rotation_count
    cluster = cluster_of(view)
    return {
        "Name": cluster.name,
        "Labels": {},
        "Orchestration": {"TaskHistoryRetentionLimit": cluster.task_history_limit},
        "Raft": _RAFT,
        "Dispatcher": {"HeartbeatPeriod": _HEARTBEAT_NS},
        "CAConfig": {
            "NodeCertExpiry": life_s * SECOND_NS,
            **({"ForceRotate": count} if count else {}),
        },
        "TaskDefaults": {},
        "EncryptionConfig": {"AutoLockManagers": is_locked(view)},
    }


def cluster_index(view: View) -> int:
    """The `Version.Index` of the cluster: the newest commit that wrote one of its settings."""
    return max(row.version for row in (cluster_of(view), *view.all(UnlockKey)))


def is_locked(view: View) -> bool:
    """Whether managers that start need the unlock key."""
    return any(row.key for row in view.all(UnlockKey))


def version_object(view: View, facts: Facts) -> dict[str, Any]:
    """The answer to `/version`."""
    arch = _architecture(view)
    about = {
        "ApiVersion": API_VERSION,
        "MinAPIVersion": f"1.{OLDEST_API}",
        "Os": "linux",
        "Arch": _GO_NAMES.get(arch, arch),
        **dict.fromkeys(("BuildTime", "GitCommit", "GoVersion", "KernelVersion"), ""),
    }
    details = {**about, "Experimental": "false"}
    engine = {"Name": "Engine", "Version": facts.release, "Details": details}
    return {
        "Platform": {"Name": "Skep"},
        "Components": [engine],
        "Version": facts.release,
        **about,
    }


_GO_NAMES = {"x86_64": "amd64", "aarch64": "arm64"}


def _architecture(view: View) -> str:
    """That of the first worker: managers don't report theirs."""
    return next((node.description.arch for node in view.all(Node) if node.description.arch), "")


def info_object(view: View, facts: Facts) -> dict[str, Any]:
    """The answer to `/info`. Processors, memory and containers are those of all workers."""
    nodes = tuple(view.all(Node))
    me = view.get(Node, facts.node_id)
    workers = [node.description for node in nodes if node.runs_tasks]
    return {
        "ID": facts.node_id,
        "Name": facts.node_id if me is None else me.name,
        "ServerVersion": facts.release,
        "OperatingSystem": "Skep",
        "OSType": "linux",
        "Architecture": _architecture(view),
        "KernelVersion": facts.kernel,
        "NCPU": sum(each.cpu_nano for each in workers) // SECOND_NS,
        "MemTotal": sum(each.memory_bytes for each in workers),
        "LoggingDriver": "json-file",
        "Plugins": {"Volume": ["local"], "Network": ["overlay"], "Authorization": None, "Log": []},
        "Runtimes": {},
        **_container_counts(view),
        **{name: [] for name in _LISTS},
        **dict.fromkeys(_TEXTS, ""),
        **dict.fromkeys(_ABILITIES, True),
        "Swarm": _swarm_info(view, facts, nodes),
    }


def _container_counts(view: View) -> dict[str, int]:
    """As many containers as `docker ps --all` lists."""
    states = [task.status.state for task in view.all(Task)]
    running = states.count(TaskState.RUNNING)
    return {
        "Containers": len(states),
        "ContainersRunning": running,
        "ContainersPaused": 0,
        "ContainersStopped": len(states) - running,
        "Images": len(images_in_use(view)),
    }


# What managers don't know, or haven't got. Clients go through these lists, and print these texts.
_LISTS = ("DriverStatus", "Labels", "SecurityOptions", "Warnings")
_TEXTS = (
    *("Driver", "DockerRootDir", "CgroupDriver", "CgroupVersion", "DefaultRuntime", "InitBinary"),
    *("IndexServerAddress", "HttpProxy", "HttpsProxy", "NoProxy"),
)
# Older clients print a warning for each of these that is missing.
_ABILITIES = (
    *("MemoryLimit", "SwapLimit", "OomKillDisable", "CpuCfsQuota", "CpuCfsPeriod", "CPUShares"),
    *("CPUSet", "PidsLimit", "IPv4Forwarding", "BridgeNfIptables", "BridgeNfIp6tables"),
)


def _swarm_info(view: View, facts: Facts, nodes: tuple[Node, ...]) -> dict[str, Any]:
    managers = [node for node in nodes if node.control_address]
    me = view.get(Node, facts.node_id)
    found: dict[str, Any] = {
        "NodeID": facts.node_id,
        "NodeAddr": "" if me is None else me.description.address,
        "LocalNodeState": "active",
        "ControlAvailable": True,
        "Error": facts.problem,
        "RemoteManagers": [{"NodeID": each.id, "Addr": each.control_address} for each in managers],
        "Nodes": len(nodes),
        "Managers": len(managers),
        "Warnings": [],
    }
    is_founded = any(True for _ in view.all(Cluster))
    found["Cluster"] = swarm_object(view, facts) if is_founded else {"ID": facts.cluster_id}
    return found


def _is_rotating(view: View) -> bool:
    authority = authority_of(view)
    return authority is not None and is_rotating(authority)
