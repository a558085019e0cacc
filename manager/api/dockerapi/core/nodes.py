"""Nodes in Docker's format.

Each machine appears as one node, even if it is both a manager and a worker.
"""

from __future__ import annotations

import hashlib
from collections.abc import Hashable
from typing import Any

from skep.domain.base import encode, lookup
from skep.domain.options.constraints import ENGINE_LABELS
from skep.domain.rows.authority import Authority
from skep.domain.rows.nodes import (
    RELEASE_ATTRIBUTE,
    Availability,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
)
from skep.explain import outages
from skep.identity.certificates import issuer_of
from skep.listing.docker import metadata
from skep.manager.api.dockerapi.core.facts import Facts
from skep.manager.database.store.core.tables import View

_PLUGINS = [{"Type": "Network", "Name": "overlay"}, {"Type": "Volume", "Name": "local"}]
# JavaScript clients round numbers above 2**53.
_INDEX_BYTES = 6


def node_object(view: View, node: Node, facts: Facts) -> dict[str, Any]:
    """Return a node in Docker's format. `node_key` is its cache key."""
    result: dict[str, Any] = {
        **metadata(node, index=node_index(view, node)),
        "Spec": {
            "Labels": dict(node.labels),
            "Role": node_role(node).value,
            "Availability": node_availability(node).value,
        },
        "Description": _description(view, node, facts.release),
        "Status": {"State": _state(node, facts).value, "Addr": node.description.address},
    }
    if message := node.message or "; ".join(outages.describe_node(node)):
        result["Status"]["Message"] = message
    if node.control_address:
        is_unreachable = node.id in facts.unreachable
        result["ManagerStatus"] = {
            **({"Leader": True} if node.id == facts.leader_id else {}),
            "Reachability": "unreachable" if is_unreachable else "reachable",
            "Addr": node.control_address,
        }
    return result


def node_key(view: View, node: Node, facts: Facts) -> Hashable:
    """Return the cache key for `node_object`.

    It covers the node and CA rows, whether the node is the leader, and whether it is reachable as a
    manager.
    """
    authority = get_authority(view)
    ca_version = 0 if authority is None else authority.version
    return node.version, ca_version, node.id == facts.leader_id, node.id in facts.unreachable


def node_index(view: View, node: Node) -> int:
    """Return a node's `Version.Index`, which clients send back with an update.

    The index is a hash of the operator-controlled settings rather than a counter, because a node's
    row also changes with its state and description.
    """
    # Omit all other fields, so that adding a field to Node does not change the index.
    spec = Node(
        id=node.id,
        name="",
        role=node_role(node),
        description=NodeDescription(hostname=""),
        labels=node.labels,
        availability=node.availability,
    )
    digest = hashlib.blake2b(encode(spec), digest_size=_INDEX_BYTES).digest()
    return int.from_bytes(digest, "big")


def node_role(node: Node) -> NodeRole:
    """Return the node's desired role."""
    return node.desired_role or node.role


def node_availability(node: Node) -> Availability:
    """Return a node's availability. A manager without a worker is reported as drained."""
    return node.availability if node.runs_tasks else Availability.DRAIN


def removed_node_object(view: View, node_id: str) -> dict[str, Any] | None:
    """Return a placeholder for a removed node, or None if no task refers to it.

    Clients drop a task if they cannot inspect its node.
    """
    if not any(True for _ in view.tasks_of_node(node_id)):
        return None
    return {
        "ID": node_id,
        "Version": {"Index": 0},
        "Spec": {"Labels": {}, "Role": "worker", "Availability": "drain"},
        "Description": {"Hostname": node_id},
        "Status": {"State": "down", "Message": "the node was removed"},
    }


def get_authority(view: View) -> Authority | None:
    """Return the cluster's CA, if it has one."""
    return next(iter(view.all(Authority)), None)


def tls_info(view: View) -> dict[str, str] | None:
    """Return the cluster's root certificate in Docker's format, or None if it has none."""
    authority = get_authority(view)
    if authority is None or not authority.certificate:
        return None
    issuer = issuer_of(authority.certificate)
    return {
        "TrustRoot": authority.certificate.decode(),
        "CertIssuerSubject": issuer.subject,
        "CertIssuerPublicKey": issuer.public_key,
    }


def _state(node: Node, facts: Facts) -> NodeState:
    """Return a node's state.

    Manager-only nodes send no heartbeats, so their state is based on reachability.
    """
    if node.runs_tasks:
        return node.state
    return NodeState.DOWN if node.id in facts.unreachable else NodeState.READY


def _description(view: View, node: Node, release: str) -> dict[str, Any]:
    description = node.description
    # Managers without a worker do not report a version. Fall back to ours, which only differs
    # during upgrades, because some clients warn about mismatched versions.
    release = lookup(description.attributes, RELEASE_ATTRIBUTE) or release
    engine: dict[str, Any] = {
        "EngineVersion": f"skep {release}".strip(),
        "Labels": engine_labels(node),
        "Plugins": _PLUGINS,
    }
    result = {
        "Hostname": node.name,
        "Platform": {"Architecture": description.arch, "OS": description.os},
        "Resources": {"NanoCPUs": description.cpu_nano, "MemoryBytes": description.memory_bytes},
        "Engine": engine,
    }
    info = tls_info(view)
    return result if info is None else {**result, "TLSInfo": info}


def engine_labels(node: Node) -> dict[str, str]:
    """Return the labels of a node's Docker engine."""
    notes = node.description.attributes
    size = len(ENGINE_LABELS)
    return {name[size:]: value for name, value in notes if name.startswith(ENGINE_LABELS)}
