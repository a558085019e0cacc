"""Defines a mass loss: most nodes, and at least three, are lost at once.

The likeliest cause is a failure of the managers' own network, so the lost tasks may still be
running, and the remaining nodes may be unable to take them all. Their replacement is paced by
`skep.manager.orchestration.orchestrator.core.pacing`. Times count from when a node is marked down.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import Availability, Node, NodeState

MIN_NODES = 3
WINDOW_NS = 30 * SECOND_NS
"""Nodes that are marked down within this time of each other are lost at once."""
ROUND_NS = 15 * SECOND_NS
"""The interval between batches of replacements."""
HOLD_NS = 60 * SECOND_NS
"""For this long, only services that have no task left get a replacement."""
FIRST_TASK_WITHIN_NS = 90 * SECOND_NS
"""By this time, every service that had no task left has a replacement."""
ALL_TASKS_WITHIN_NS = 180 * SECOND_NS
"""By this time, every lost task has a replacement."""


def is_mass_loss(nodes: Iterable[Node], now_ns: int, silent: Container[NodeId] = ()) -> bool:
    """Return whether most of the nodes that run tasks have been lost at once.

    Drained nodes do not count, and neither do nodes that were already down. `silent` has the nodes
    that have missed a heartbeat. They count as lost, because nodes that fail together are marked
    down up to a heartbeat period apart.
    """
    workers = [n for n in nodes if n.runs_tasks and n.availability is not Availability.DRAIN]
    down = [node for node in workers if node.state is NodeState.DOWN]
    started_at_ns = min((n.state_changed_at_ns for n in down if n.is_mass_lost), default=now_ns)
    recent = sum(node.state_changed_at_ns >= started_at_ns - WINDOW_NS for node in down)
    up = [node for node in workers if node.state is NodeState.READY]
    lost = recent + sum(node.is_unresponsive or node.id in silent for node in up)
    return lost >= MIN_NODES and 2 * lost > recent + len(up)
