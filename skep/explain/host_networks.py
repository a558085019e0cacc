"""Describes conflicts between Skep's routes and a machine's own networks."""

from __future__ import annotations

from skep.domain import host_networks
from skep.domain.base import lookup
from skep.domain.rows.nodes import Node, NodeState

_KINDS = (
    (
        host_networks.INGRESS_CONFLICTS_ATTRIBUTE,
        "the ingress network, so published ports",
        host_networks.INGRESS_REMEDY,
    ),
    (
        host_networks.EGRESS_CONFLICTS_ATTRIBUTE,
        "its egress subnet, so the outbound connections of tasks",
        host_networks.EGRESS_REMEDY,
    ),
)


def has_ingress_conflict(node: Node) -> bool:
    """Return whether a node's machine uses a part of the ingress network."""
    return bool(lookup(node.description.attributes, host_networks.INGRESS_CONFLICTS_ATTRIBUTE))


def describe_conflicts(node: Node) -> tuple[str, ...]:
    """Return one sentence, with a remedy, for each of Skep's routes that has a conflict."""
    sentences = []
    for name, effect, remedy in _KINDS if node.state is NodeState.READY else ():
        if ranges := host_networks.parse_networks(lookup(node.description.attributes, name) or ""):
            shown = ", ".join(map(str, ranges[: host_networks.OVERLAPS_SHOWN]))
            sentences.append(
                f"node {node.name} uses {shown}, which overlaps {effect} can fail, and that "
                f"network can become unreachable; remove it, or {remedy}"
            )
    return tuple(sentences)
