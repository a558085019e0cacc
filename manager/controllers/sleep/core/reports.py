"""Combines the reports of all netproxies."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import ServiceId
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.messages.sleep import ServiceActivity
from skep.domain.rows.nodes import Node, NodeState
from skep.manager.database.store.core.tables import View


@dataclass(frozen=True, slots=True)
class Reports:
    """The current state of the netproxies. Nodes are identified by name."""

    activity: Mapping[ServiceId, Sequence[tuple[str, ServiceActivity]]] = field(
        default_factory=dict
    )
    version: float = math.inf
    """The latest version that all reporting netproxies have applied."""
    silent_node: str = ""
    """A node that is not down, but whose netproxy does not report."""


def combine(view: View, netproxies: Iterable[NetproxyProgress]) -> Reports:
    """Summarize the netproxies that are connected to any manager, apart from their versions."""
    nodes = {node.id: node for node in view.all(Node)}
    connected = [item for item in netproxies if item.node_id in nodes]
    activity: dict[ServiceId, list[tuple[str, ServiceActivity]]] = {}
    for item in connected:
        for entry in item.activity:
            activity.setdefault(entry.service_id, []).append((nodes[item.node_id].name, entry))
    absent = (nodes[key] for key in nodes.keys() - {item.node_id for item in connected})
    silent = (
        n.name for n in absent if n.description.has_netproxy and n.state is not NodeState.DOWN
    )
    return Reports(activity, silent_node=min(silent, default=""))
