"""Decides when to probe lost nodes and when to reset connections to them.

A node is lost when the managers stop receiving its agent's heartbeats. The agent may only be
stopped or upgrading while its tasks keep serving, so connections are reset only if the machine does
not respond to this node either. The machine may also fail some time after the agent.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from dataclasses import dataclass

from skep.domain.base import NodeId
from skep.runtime.backoff import next_delay

# Keep probing a lost node that still responds, because it may fail later.
PERIOD_S = 5.0
# Back off for a node that does not respond, because it may be down for months.
LONGEST_PERIOD_S = 60.0


class Step(enum.Enum):
    """The action to take after probing a node."""

    NOTHING = "nothing"
    RESET = "reset"
    """Reset the connections to its tasks."""
    FINISH = "finish"
    """The node is reachable again: close the remote ends of the reset connections."""


@dataclass(slots=True)
class _Node:
    due_at: float
    period_s: float = PERIOD_S
    is_reset: bool = False


class DeadNodeTracker:
    """Probe state of the cluster's lost nodes, as seen from this node."""

    def __init__(self) -> None:
        self._nodes: dict[NodeId, _Node] = {}
        self._is_known = False

    @property
    def lost(self) -> Collection[NodeId]:
        """The lost nodes."""
        return self._nodes.keys()

    def update(self, now: float, node_ids: Collection[NodeId] | None) -> list[NodeId]:
        """Replace the set of lost nodes.

        Returns the recovered nodes whose connections were previously reset. `node_ids` is None if
        no manager is reachable, which suspends probing.
        """
        self._is_known = node_ids is not None
        if node_ids is None:
            return []
        for node_id in node_ids:
            self._nodes.setdefault(node_id, _Node(now))
        recovered = [node_id for node_id in self._nodes if node_id not in node_ids]
        return [node_id for node_id in recovered if self._nodes.pop(node_id).is_reset]

    def due(self, now: float) -> list[NodeId]:
        """Return the nodes that are due for a probe."""
        if not self._is_known:
            return []
        return [node_id for node_id, node in self._nodes.items() if node.due_at <= now]

    def next_at(self) -> float | None:
        """Return the time of the next probe, or None if none is scheduled."""
        if not self._is_known:
            return None
        return min((node.due_at for node in self._nodes.values()), default=None)

    def record_probe(
        self, now: float, node_id: NodeId, *, is_reachable: bool, is_isolated: bool
    ) -> Step:
        """Record a probe result and return the action to take.

        `is_isolated` means that the healthy nodes probed at the same time did not respond either,
        so the result is inconclusive.
        """
        node = self._nodes.get(node_id)
        if node is None or not self._is_known:
            return Step.NOTHING
        was_reset = node.is_reset
        is_still_down = was_reset and not is_reachable
        node.period_s = next_delay(node.period_s, LONGEST_PERIOD_S) if is_still_down else PERIOD_S
        node.due_at = now + node.period_s
        node.is_reset = not is_reachable and (was_reset or not is_isolated)
        if node.is_reset == was_reset:
            return Step.NOTHING
        return Step.RESET if node.is_reset else Step.FINISH
