"""Which lost nodes to try when, and what follows from it.

A node is lost when managers get no heartbeats from its agent. Perhaps only the agent was stopped or
is being upgraded, and the node's tasks serve on. So connections to them are reset only if the
machine doesn't answer this node, either. Both may happen one after the other.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from dataclasses import dataclass

from skep.domain.base import NodeId
from skep.runtime.backoff import next_delay

# A lost node whose machine is alive may still fail.
PERIOD_S = 5.0
# One that didn't answer may be away for months.
LONGEST_PERIOD_S = 60.0


class Step(enum.Enum):
    """An action for one node."""

    NOTHING = "nothing"
    RESET = "reset"
    """Reset the connections to its tasks."""
    FINISH = "finish"
    """It is back: end what is left there of these connections."""


@dataclass(slots=True)
class _Node:
    due_at: float
    period_s: float = PERIOD_S
    is_reset: bool = False


class Losses:
    """The lost nodes of the cluster, as one other node sees them."""

    def __init__(self) -> None:
        self._nodes: dict[NodeId, _Node] = {}
        self._is_known = False

    @property
    def lost(self) -> Collection[NodeId]:
        """The lost nodes."""
        return self._nodes.keys()

    def reported(self, now: float, node_ids: Collection[NodeId] | None) -> list[NodeId]:
        """Managers consider exactly these nodes lost; None if no manager answers any more, and
        nothing is known. Returns the nodes that are back after a reset."""
        self._is_known = node_ids is not None
        if node_ids is None:
            return []
        for node_id in node_ids:
            self._nodes.setdefault(node_id, _Node(now))
        back = [node_id for node_id in self._nodes if node_id not in node_ids]
        return [node_id for node_id in back if self._nodes.pop(node_id).is_reset]

    def due(self, now: float) -> list[NodeId]:
        """The nodes to try now."""
        if not self._is_known:
            return []
        return [node_id for node_id, node in self._nodes.items() if node.due_at <= now]

    def next_at(self) -> float | None:
        """When the next one is due; None if none is."""
        if not self._is_known:
            return None
        return min((node.due_at for node in self._nodes.values()), default=None)

    def tried(self, now: float, node_id: NodeId, *, answers: bool, is_alone: bool) -> Step:
        """The machine was tried, and at the same time others that aren't lost: if none of them
        answers, either, this node `is_alone`, and knows nothing about the lost one."""
        node = self._nodes.get(node_id)
        if node is None or not self._is_known:
            return Step.NOTHING
        was_reset = node.is_reset
        is_away = was_reset and not answers
        node.period_s = next_delay(node.period_s, LONGEST_PERIOD_S) if is_away else PERIOD_S
        node.due_at = now + node.period_s
        node.is_reset = not answers and (was_reset or not is_alone)
        if node.is_reset == was_reset:
            return Step.NOTHING
        return Step.RESET if node.is_reset else Step.FINISH
