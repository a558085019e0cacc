"""Turns the netproxies' path reports into suspects to probe, and faults to store on nodes.

A failed path has two ends, and is attributed to the end with more failed paths. A node that reports
false failures therefore incriminates only itself: it adds one failed path to each other node, and
one is not enough to isolate a node. Lossy paths are attributed separately, and never isolate a
node, because traffic still passes.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field

from skep.domain.base import NodeId, replace
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.rows.datapaths import (
    PathDirection,
    PathFault,
    PathResult,
    PathState,
    PathSuspect,
    PathSuspects,
    PathTransport,
    hold_measurements,
)
from skep.domain.rows.nodes import Node, NodeRole
from skep.explain.datapaths import NAMED_PEERS_LIMIT
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# More than one reporter can fill, and few enough for a netproxy to probe in one round.
SUSPECTS_LIMIT = 32
# How long a change must last before it is stored. Reports from both ends arrive within the first
# delay, and a netproxy reconnects within the second.
NEW_FAULT_DELAY_S, CHANGE_DELAY_S = 1.0, 3.0
WRITES_LIMIT = 100
# How long a report can outlive its cause: a WireGuard handshake, three probes, and its delivery.
SETTLE_S = 6.0
# A netproxy that stays disconnected for longer is not just restarting.
RESTART_S = 30.0

Faults = tuple[PathFault, ...]
Pair = tuple[NodeId, NodeId]
"""A node that reports a failed path, and the peer."""


@dataclass(slots=True)
class _Failures:
    """The failed paths of one node over one transport."""

    peers: dict[NodeId, None] = field(default_factory=dict)
    own: list[PathResult] = field(default_factory=list)
    """What the node reports about its peers."""
    others: list[PathResult] = field(default_factory=list)
    """What its peers report about the node."""
    count: int = 0


def list_suspects(reporters: Iterable[NetproxyProgress]) -> PathSuspects:
    """Return the nodes that are involved in the most failed paths."""
    paths = {
        (*sorted((netproxy.node_id, failure.peer_id)), failure.transport.value): failure.state
        for netproxy in reporters
        for failure in netproxy.paths.failures
    }
    counts = Counter(NodeId(node_id) for path in paths for node_id in path[:2])
    lossy = Counter(i for path in paths if paths[path] is PathState.LOSSY for i in path[:2])
    ranked = sorted(counts, key=lambda node_id: (-counts[node_id].bit_length(), node_id))
    return PathSuspects(
        nodes=tuple(
            PathSuspect(
                node_id=node_id, level=counts[node_id].bit_length(), is_lossy=lossy[node_id] > 1
            )
            for node_id in ranked[:SUSPECTS_LIMIT]
        )
    )


class PathSetup:
    """Tracks the reported paths that a restarting or slow netproxy may not have set up yet."""

    def __init__(self) -> None:
        self._settled_at: dict[Pair, float] = {}
        self._absent_since: dict[NodeId, float] = {}

    def find_unsettled(
        self,
        now: float,
        netproxies: Mapping[NodeId, NetproxyProgress],
        has_applied: Callable[[NodeId, NodeId], bool],
    ) -> Set[Pair]:
        """Return the failed paths that were not set up at both ends for the last `SETTLE_S`.

        `has_applied` returns whether a node's netproxy has applied the current entry of a peer.
        A disconnected netproxy excuses failed paths for only `RESTART_S`.
        """
        self._settled_at = {pair: at for pair, at in self._settled_at.items() if now < at}
        was_absent, self._absent_since = self._absent_since, {}
        for node_id, netproxy in netproxies.items():
            for peer_id in (failure.peer_id for failure in netproxy.paths.failures):
                if peer_id not in netproxies:
                    since = self._absent_since[peer_id] = was_absent.get(peer_id, now)
                    if now - since >= RESTART_S:
                        continue
                is_applied = has_applied(node_id, peer_id) and has_applied(peer_id, node_id)
                if peer_id not in netproxies or not is_applied:
                    self._settled_at[node_id, peer_id] = now + SETTLE_S
        return self._settled_at.keys()

    def forget_absences(self) -> None:
        """Record that no path is reported as failed. This is cheaper than `find_unsettled`."""
        self._absent_since = {}


def find_faults(
    view: View,
    netproxies: Mapping[NodeId, NetproxyProgress],
    silent: Set[NodeId],
    unsettled: Set[Pair],
) -> dict[NodeId, Faults]:
    """Attribute the reported failures to nodes.

    Args:
        view: The database.
        netproxies: The connected netproxies.
        silent: Nodes that have missed a heartbeat. They are reported as lost instead.
        unsettled: See `PathSetup`. These paths count only for nodes that already have a fault.
    """
    nodes = {
        node.id: node
        for node in view.all(Node)
        if node.is_responsive and node.description.has_netproxy and node.id not in silent
    }

    def is_credible(one: NodeId, other: NodeId) -> bool:
        if one == other or one not in nodes or other not in nodes:
            return False
        is_known = bool(nodes[one].path_faults or nodes[other].path_faults)
        return is_known or (one, other) not in unsettled

    faults: dict[NodeId, Faults] = {}
    for is_failed, transport in itertools.product((True, False), PathTransport):
        failures = _group_by_node(netproxies, transport, is_credible, len(nodes) - 1, is_failed)
        for node_id, fault in _attribute(nodes, netproxies, transport, failures):
            stored = (
                item
                for item in nodes[node_id].path_faults
                if (item.transport, item.state) == (transport, fault.state)
            )
            faults[node_id] = (
                *faults.get(node_id, ()),
                hold_measurements(fault, next(stored, None)),
            )
    return faults


def _group_by_node(
    netproxies: Mapping[NodeId, NetproxyProgress],
    transport: PathTransport,
    is_credible: Callable[[NodeId, NodeId], bool],
    peer_count: int,
    is_failed: bool,
) -> dict[NodeId, _Failures]:
    """Group either the failed or the lossy paths by their ends."""
    failures: dict[NodeId, _Failures] = {}
    for node_id, netproxy in netproxies.items():
        listed = {f.peer_id: f for f in netproxy.paths.failures if f.transport is transport}
        for peer_id, failure in listed.items():
            if failure.state.is_failed == is_failed and is_credible(node_id, peer_id):
                own = failures.setdefault(node_id, _Failures())
                other = failures.setdefault(peer_id, _Failures())
                own.peers[peer_id] = other.peers[node_id] = None
                own.own.append(failure)
                other.others.append(failure)
    for node_id, entry in failures.items():
        has_more = is_failed and bool(entry.own) and transport is not PathTransport.WIREGUARD
        unlisted = netproxies[node_id].paths.unlisted if has_more else 0
        entry.count = min(max(len(entry.peers), len(entry.own) + unlisted), peer_count)
    return failures


def _attribute(
    nodes: Mapping[NodeId, Node],
    netproxies: Mapping[NodeId, NetproxyProgress],
    transport: PathTransport,
    failures: Mapping[NodeId, _Failures],
) -> Iterator[tuple[NodeId, PathFault]]:
    behind_nat = {i for i in failures if i in netproxies and netproxies[i].is_behind_nat}
    blame = {
        i: (entry.count, bool(entry.own), i in behind_nat, nodes[i].role is NodeRole.WORKER, i)
        for i, entry in failures.items()
    }
    for node_id, entry in failures.items():
        attributed = [peer_id for peer_id in entry.peers if blame[node_id] > blame[peer_id]]
        if not attributed:
            continue
        results = (*entry.others, *entry.own)
        peers = tuple(sorted(nodes[i].name for i in entry.peers)[:NAMED_PEERS_LIMIT])
        if results[0].state is PathState.LOSSY:
            yield node_id, _summarize_loss(results, peers, entry.count)
            continue
        if len(nodes) == 2:
            # Neither side is the majority, so tasks stay with the manager.
            roles = nodes[node_id].role, nodes[attributed[0]].role
            is_isolated = roles == (NodeRole.WORKER, NodeRole.MANAGER)
        elif transport is PathTransport.WIREGUARD:
            # Only nodes that share an encrypted network have such paths.
            is_isolated = len(attributed) > 1
        else:
            is_isolated = entry.count > max((len(nodes) - 1) / 2, 1)
        ends = (node_id, *attributed) if len(attributed) == 1 else (node_id,)
        fault = PathFault(
            transport=transport,
            state=min((result.state for result in results), key=lambda s: s is not PathState.DEAD),
            peers=peers,
            peer_count=entry.count,
            port=Counter(result.port for result in results).most_common(1)[0][0],
            direction=_find_direction(entry),
            is_behind_nat=node_id in behind_nat,
            is_isolated=is_isolated,
            without_netproxy=next((nodes[i].name for i in ends if i not in netproxies), ""),
        )
        yield node_id, fault


def _summarize_loss(results: Sequence[PathResult], peers: tuple[str, ...], count: int) -> PathFault:
    middle = len(results) // 2
    return PathFault(
        transport=results[0].transport,
        state=PathState.LOSSY,
        peers=peers,
        peer_count=count,
        loss_percent=sorted(result.loss_percent for result in results)[middle],
        rtt_ms=sorted(result.rtt_ms for result in results)[middle],
    )


def _find_direction(entry: _Failures) -> PathDirection:
    """Return the blocked direction. A node that hears its peers cannot send to them."""
    hears = any(result.is_received for result in entry.own)
    is_received = any(result.is_received for result in entry.others)
    if hears == is_received:
        return PathDirection.UNKNOWN
    return PathDirection.OUTBOUND if hears else PathDirection.INBOUND


class FaultDebouncer:
    """Delays changes to the stored faults, which also limits the writes that reports can cause."""

    def __init__(self) -> None:
        self._differs_since: dict[NodeId, float] = {}

    def select_due(
        self, now: float, observed: Mapping[NodeId, Faults], stored: Mapping[NodeId, Faults]
    ) -> dict[NodeId, Faults]:
        """Return the faults to write now. Both mappings omit nodes without faults."""
        differing = (i for i in {**observed, **stored} if observed.get(i) != stored.get(i))
        self._differs_since = {i: self._differs_since.get(i, now) for i in differing}
        due = [
            node_id
            for node_id, since in self._differs_since.items()
            if now - since >= (CHANGE_DELAY_S if node_id in stored else NEW_FAULT_DELAY_S)
        ][:WRITES_LIMIT]
        for node_id in due:
            del self._differs_since[node_id]
        return {node_id: observed.get(node_id, ()) for node_id in due}


def record_faults(tx: Transaction, faults: Mapping[NodeId, Faults]) -> None:
    """Replace the faults of the nodes that still exist."""
    for node_id, node_faults in faults.items():
        if (node := tx.get(Node, node_id)) is not None and node.path_faults != node_faults:
            tx.update(replace(node, path_faults=node_faults))
