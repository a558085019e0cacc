"""Summarizes the paths between each possible relay and the nodes that depend on the relay."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from typing import NamedTuple

from skep.domain.base import NodeId
from skep.domain.mesh import MeshLocation, find_endpoint
from skep.domain.rows.datapaths import NO_FAILURES, PathReport, PathResult, PathState
from skep.domain.rows.nodes import Node
from skep.manager.database.store.core.tables import View


class Reach(NamedTuple):
    """How well the relayed nodes reach one manager."""

    failed: int = 0
    """The number of relayed nodes that cannot reach it."""
    lossy: int = 0
    """The number of relayed nodes that have a lossy path to it."""
    rtt_ms: float = 0.0
    """The average round-trip time. Negligible times count as 0."""


def measure_reach(
    view: View, managers: Sequence[Node], reports: Mapping[NodeId, PathReport], silent: Set[NodeId]
) -> dict[NodeId, Reach]:
    """Return the reach of each manager.

    A node that is down or `silent` counts only if it still reports, as it does when it has lost the
    leader but not the other managers. Otherwise, its paths to all managers are about to fail.
    """
    nodes = [
        node
        for node in view.all(Node)
        if node.mesh_location and (node.is_responsive or node.id in reports)
    ]
    relayed = [node for node in _list_relayed(nodes) if node.id in reports or node.id not in silent]
    return {manager.id: _measure(manager, relayed, reports) for manager in managers}


def _measure(manager: Node, relayed: Sequence[Node], reports: Mapping[NodeId, PathReport]) -> Reach:
    inbound = {result.peer_id: result for result in reports.get(manager.id, NO_FAILURES).failures}
    failed, lossy, rtts_ms = 0, 0, []
    for node in relayed:
        if node.id == manager.id:
            continue
        own = (r for r in reports.get(node.id, NO_FAILURES).relays if r.peer_id == manager.id)
        results: list[PathResult] = [*own, *filter(None, (inbound.get(node.id),))]
        # The probes of a path that is itself relayed say nothing about this manager as a relay.
        if not _is_direct(node, manager) or any(result.state.is_failed for result in results):
            failed += 1
            continue
        lossy += any(result.state is PathState.LOSSY for result in results)
        rtts_ms.append(max((result.rtt_ms for result in results), default=0))
    return Reach(failed, lossy, sum(rtts_ms) / len(rtts_ms) if rtts_ms else 0.0)


def _list_relayed(nodes: Iterable[Node]) -> list[Node]:
    """Return the nodes that have no direct path to some other node."""
    # Nodes of one kind have the same paths, so a large cluster needs few comparisons.
    kinds: dict[object, list[Node]] = {}
    for node in nodes:
        address, location = _locate(node)
        families = tuple(text.startswith("[") for text in location.public_addresses)
        kinds.setdefault((bool(address), ":" in address, families, location.site), []).append(node)
    return [
        node
        for kind in kinds.values()
        if any(kind[0] is not k[-1] and not _is_direct(kind[0], k[-1]) for k in kinds.values())
        for node in kind
    ]


def _is_direct(one: Node, other: Node) -> bool:
    ends = _locate(one), _locate(other)
    return bool(find_endpoint(*ends[0], *ends[1]) or find_endpoint(*ends[1], *ends[0]))


def _locate(node: Node) -> tuple[str, MeshLocation]:
    return node.description.ip_address, node.mesh_location or MeshLocation()
