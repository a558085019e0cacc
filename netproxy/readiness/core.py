"""Decides whether a node should receive traffic from outside the cluster.

A node keeps serving whatever the result is. Loss of quorum alone never ends readiness, because it
would end on all nodes at once while their tasks still work.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from skep.domain.messages.endpoints import NodeEntry

# Two keepalive periods of the endpoint stream. The stream itself times out too late for a failover.
LEADER_SILENCE_S = 4.0


class Readiness(enum.Enum):
    """The result. Anyone may read the values, so they contain no names."""

    READY = "ready"
    NO_STATE = "not ready: the cluster state has not been applied"
    DRAINED = "not ready: the node is drained"
    ISOLATED = "not ready: the node reaches neither the leader nor any other node"
    NO_ROUTER = "not ready: the ingress router is not serving"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFacts:
    """What netproxy knows about its node."""

    entry: NodeEntry | None
    """The node in the applied cluster state."""
    leader_silence_s: float
    """The time since the last frame from a manager that has a leader. It may be infinite."""
    are_peers_silent: bool
    """Whether the node has peers, and none of them responds to probes."""
    is_router_serving: bool
    """Whether a router has its routes, responds, and is not stopping."""


def decide(facts: NodeFacts) -> Readiness:
    """Return whether the node is ready, or the first reason why it is not."""
    if facts.entry is None:
        return Readiness.NO_STATE
    if facts.entry.is_drained:
        return Readiness.DRAINED
    if facts.are_peers_silent and facts.leader_silence_s >= LEADER_SILENCE_S:
        return Readiness.ISOLATED
    if facts.entry.needs_router and not facts.is_router_serving:
        return Readiness.NO_ROUTER
    return Readiness.READY
