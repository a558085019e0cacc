"""Explains how to encrypt a network, and why a node cannot run the tasks of such networks."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.options.constraints import is_met, parse_constraint
from skep.domain.rows.nodes import (
    ENCRYPTION_ATTRIBUTE,
    Availability,
    Node,
    unavailable_reason,
)
from skep.domain.rows.objects import Network
from skep.domain.spec.service import ServiceSpec
from skep.explain.text import printable

# The reason is reported by a worker.
REASON_LIMIT = 400


def advise_replacement(network: Network, *, encrypt: bool) -> str:
    """Return the stack file change that replaces a stack's network, which cannot be modified."""
    if encrypt:
        keys = f"'name: {network.name}_encrypted' and 'driver_opts: {{encrypted: \"\"}}'"
    else:
        keys = "a new 'name'"
    return f"to replace {network.name}, set {keys} on it under 'networks' in the stack file"


def describe_missing_encryption(nodes: Iterable[Node]) -> str:
    """Return the reason and remedy that the first node without encryption reports, or ""."""
    for node in sorted(nodes, key=lambda node: node.name):
        if reason := unavailable_reason(node.description.attributes, ENCRYPTION_ATTRIBUTE):
            return f"on {node.name}, {printable(reason[:REASON_LIMIT])}"
    return ""


def may_skip_nodes(spec: ServiceSpec) -> bool:
    """Return whether a service or job is global and has networks, which may be encrypted."""
    return not spec.mode.is_counted and bool(spec.task.networks)


def uses_encryption(spec: ServiceSpec, networks: Iterable[Network]) -> bool:
    """Return whether one of a service's networks is encrypted."""
    names = {use.network for use in spec.task.networks}
    return any(network.name in names and network.spec.is_encrypted for network in networks)


def find_skipped_nodes(spec: ServiceSpec, nodes: Iterable[Node]) -> list[Node]:
    """Return the nodes that a global service omits if one of its networks is encrypted."""
    if not may_skip_nodes(spec):
        return []
    constraints = [parse_constraint(text) for text in spec.task.placement.constraints]
    return [
        node
        for node in nodes
        if node.description.plane == "kernel"
        and node.availability is Availability.ACTIVE
        and describe_missing_encryption((node,))
        and all(is_met(constraint, node) for constraint in constraints)
    ]
