"""A versioned snapshot of the cluster state received from a manager."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.endpoints import (
    Endpoint,
    NetworkEntry,
    NodeEntry,
    ServiceEndpoints,
    prefer_healthy,
)
from skep.domain.rows.datapaths import PathState, PathTransport
from skep.errors import Retryable
from skep.netproxy.core.probes import PathKey


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The services, nodes and networks of the cluster at one version.

    The mappings are never mutated. A newer snapshot has new mappings that share all unchanged
    objects, so `deltamap.changed_keys` can find the differences.
    """

    version: int = 0
    services: Mapping[ServiceId, ServiceEndpoints] = field(default_factory=dict)
    nodes: Mapping[NodeId, NodeEntry] = field(default_factory=dict)
    networks: Mapping[NetworkId, NetworkEntry] = field(default_factory=dict)
    here: frozenset[NetworkId] = frozenset()
    """Networks used by the tasks attached on this node."""
    tasks: frozenset[TaskId] = frozenset()
    """Tasks attached on this node."""
    avoided: Mapping[PathKey, PathState] = field(default_factory=dict)
    """The failed and lossy paths from this node."""


def strip_tasks(service: ServiceEndpoints) -> ServiceEndpoints:
    """Return the part of a service that stays the same when its tasks change."""
    split = service.split and replace(service.split, task_ids=())
    return replace(service, endpoints=(), inactive_endpoints=(), leader_id=None, split=split)


# Best first.
_USABLE_PATHS = (PathState.OK, PathState.LOSSY, PathState.SMALL_ONLY)


def select_backends(
    endpoints: Sequence[Endpoint], network: NetworkEntry, avoided: Mapping[PathKey, PathState]
) -> Sequence[Endpoint]:
    """Return the endpoints that get new connections from this node on a network.

    Every load balancer uses this function. It prefers tasks that are not behind a dead path, then
    tasks that are known to be healthy, then the best path. Some task is always returned, so a wrong
    probe result or an expired check cannot make a service unavailable.
    """
    impaired = {key.node_id for key in avoided}
    if not impaired or impaired.isdisjoint(endpoint.node_id for endpoint in endpoints):
        return prefer_healthy(endpoints)
    transport = PathTransport.WIREGUARD if network.is_encrypted else PathTransport.VXLAN
    by_rank: dict[tuple[bool, int], list[Endpoint]] = {}
    for endpoint in endpoints:
        if any(item.network_id == network.network_id for item in endpoint.attachments):
            state = avoided.get(PathKey(endpoint.node_id, PathTransport.MESH))
            state = state or avoided.get(PathKey(endpoint.node_id, transport), PathState.OK)
            if state in _USABLE_PATHS:
                rank = endpoint.is_health_unknown, _USABLE_PATHS.index(state)
                by_rank.setdefault(rank, []).append(endpoint)
    return by_rank[min(by_rank)] if by_rank else prefer_healthy(endpoints)


def check_encryption(networks: Iterable[NetworkEntry], reason: str) -> None:
    """Reject encrypted networks on a node that does not support encryption.

    Raises:
        Retryable: One of the networks is encrypted; the message includes `reason`. The error is
            retryable because the node may gain support later.
    """
    for network in networks:
        if network.is_encrypted:
            raise Retryable(
                f"network {network.name} is encrypted, but this node does not support encryption: "
                f"{reason}"
            )


def has_external_access(networks: Iterable[NetworkEntry]) -> bool:
    """Return whether a task on these networks may connect outside the cluster.

    External access is allowed if at least one network is not internal. `networks` must not include
    the ingress network.
    """
    internal = [network.is_internal for network in networks]
    return not internal or not all(internal)


@dataclass(frozen=True, slots=True)
class LostNode:
    """A node that the managers consider lost."""

    node: NodeEntry
    tasks: Mapping[NetworkId, frozenset[str]] = field(default_factory=dict)
    """Addresses of the node's tasks, by network."""


def lost_nodes(snapshot: ClusterSnapshot, node_ids: Collection[NodeId]) -> dict[NodeId, LostNode]:
    """Return a `LostNode` for each given node that runs netproxy."""
    nodes = {node_id: snapshot.nodes[node_id] for node_id in node_ids if node_id in snapshot.nodes}
    tasks = {node_id: defaultdict[NetworkId, set[str]](set) for node_id in nodes}
    for service in snapshot.services.values() if tasks else ():
        for endpoint in (*service.endpoints, *service.inactive_endpoints):
            if (addresses := tasks.get(endpoint.node_id)) is not None:
                for attachment in endpoint.attachments:
                    addresses[attachment.network_id].add(attachment.address)
    return {
        node_id: LostNode(node, {i: frozenset(a) for i, a in tasks[node_id].items()})
        for node_id, node in nodes.items()
    }
