"""Nodes that can store backups for each other."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId, replace
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.rows.nodes import Node
from tests.unit.manager.build import node

N1, N2, N3 = map(NodeId, ("n1", "n2", "n3"))


def peer(name: str, **changes: Any) -> Node:
    attributes = ((PEER_PORT_ATTRIBUTE, "7418"),)
    description = replace(node(name).description, address="10.0.0.1", attributes=attributes)
    return node(name, description=description, **changes)
