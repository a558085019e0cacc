"""Nodes as Docker shows them: one for each machine, be it a manager, a worker or both."""

from __future__ import annotations

import hashlib
from collections.abc import Hashable
from typing import Any

from skep.domain.base import encode, lookup
from skep.domain.options.constraints import ENGINE_LABELS
from skep.domain.rows.authority import Authority
from skep.domain.rows.nodes import (
    RELEASE_NOTE,
    Availability,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
)
from skep.identity.certificates import issuer_of
from skep.listing.docker import metadata
from skep.manager.dockerapi.core.facts import Facts
from skep.manager.store.core.tables import View

_PLUGINS = [{"Type": "Network", "Name": "overlay"}, {"Type": "Volume", "Name": "local"}]
# Numbers above 2**53 are rounded by clients in JavaScript.
_INDEX_BYTES = 6


def node_object(view: View, node: Node, facts: Facts) -> dict[str, Any]:
    """A node as Docker shows it. It depends on what `node_key` gives."""
    found: dict[str, Any] = {
        **metadata(node, index=node_index(view, node)),
        "Spec": {
            "Labels": dict(node.labels),
            "Role": node_role(node).value,
            "Availability": node_availability(node).value,
        },
        "Description": _description(view, node, facts.release),
        "Status": {"State": _state(node, facts).value, "Addr": node.description.address},
    }
    if node.message:
        found["Status"]["Message"] = node.message
    if node.control_address:
        is_away = node.id in facts.unreachable
        found["ManagerStatus"] = {
            **({"Leader": True} if node.id == facts.leader_id else {}),
            "Reachability": "unreachable" if is_away else "reachable",
            "Addr": node.control_address,
        }
    return found


def node_key(view: View, node: Node, facts: Facts) -> Hashable:
    """Everything that `node_object` depends on: the rows of the node and of the certificate
    authority, whether the node leads, and whether it answers as a manager."""
    authority = authority_of(view)
    serial = 0 if authority is None else authority.version
    return node.version, serial, node.id == facts.leader_id, node.id in facts.unreachable


def node_index(view: View, node: Node) -> int:
    """The `Version.Index` of a node, which clients send back with an update.

    It stands for what an operator sets, and is the same whenever that is: a node's row also changes
    with its state and description. So it isn't a count.
    """
    # Everything else is left out, so that new fields of a node change nothing.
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
    """The role that a node is to have."""
    return node.desired_role or node.role


def node_availability(node: Node) -> Availability:
    """Whether a node takes tasks. A manager without a worker never does, which Docker calls
    drained."""
    return node.availability if node.runs_tasks else Availability.DRAIN


def removed_node(view: View, node_id: str) -> dict[str, Any] | None:
    """A stand-in for a removed node, as long as tasks name it: clients drop tasks whose node they
    can't read. None if no task does."""
    if not any(True for _ in view.tasks_of_node(node_id)):
        return None
    return {
        "ID": node_id,
        "Version": {"Index": 0},
        "Spec": {"Labels": {}, "Role": "worker", "Availability": "drain"},
        "Description": {"Hostname": node_id},
        "Status": {"State": "down", "Message": "the node was removed"},
    }


def authority_of(view: View) -> Authority | None:
    """The cluster's certificate authority."""
    return next(iter(view.all(Authority)), None)


def tls_info(view: View) -> dict[str, str] | None:
    """The root certificate of the cluster, as Docker shows it; None in a cluster without one."""
    authority = authority_of(view)
    if authority is None or not authority.certificate:
        return None
    issuer = issuer_of(authority.certificate)
    return {
        "TrustRoot": authority.certificate.decode(),
        "CertIssuerSubject": issuer.subject,
        "CertIssuerPublicKey": issuer.public_key,
    }


def _state(node: Node, facts: Facts) -> NodeState:
    """A node's state. Managers have no heartbeats of their own."""
    if node.runs_tasks:
        return node.state
    return NodeState.DOWN if node.id in facts.unreachable else NodeState.READY


def _description(view: View, node: Node, release: str) -> dict[str, Any]:
    about = node.description
    # Managers without a worker don't report theirs, which differs during upgrades alone. Some
    # clients warn of nodes with different ones.
    release = lookup(about.notes, RELEASE_NOTE) or release
    engine: dict[str, Any] = {
        "EngineVersion": f"skep {release}".strip(),
        "Labels": engine_labels(node),
        "Plugins": _PLUGINS,
    }
    found = {
        "Hostname": node.name,
        "Platform": {"Architecture": about.arch, "OS": about.os},
        "Resources": {"NanoCPUs": about.cpu_nano, "MemoryBytes": about.memory_bytes},
        "Engine": engine,
    }
    info = tls_info(view)
    return found if info is None else {**found, "TLSInfo": info}


def engine_labels(node: Node) -> dict[str, str]:
    """The labels of a node's Docker engine."""
    notes = node.description.notes
    size = len(ENGINE_LABELS)
    return {name[size:]: value for name, value in notes if name.startswith(ENGINE_LABELS)}
