"""Keeps the automatic restores of a cluster recovery from replacing a copy that has survived."""

from __future__ import annotations

from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import OperationWait, WaitReason
from skep.domain.rows.restores import Restore
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core.step import Step
from skep.manager.orchestration import ledger

# A node's engine may be down for good.
REPORT_LIMIT_NS = 60 * SECOND_NS


def wait_for_reports(step: Step[Any]) -> OperationWait | None:
    """Return a wait if a node has just joined, and has not reported its copies yet."""
    for node in step.tx.all(Node):
        is_new = step.tx.now_ns < node.updated_at_ns + REPORT_LIMIT_NS
        is_expected = node.is_responsive or node.state is NodeState.UNKNOWN
        if is_new and node.runs_tasks and is_expected and not step.leader.has_reported(node):
            detail = f"waiting for node {node.name} to report its volumes"
            return OperationWait(reason=WaitReason.STORAGE, subject=node.name, detail=detail)
    return None


def is_survived(view: View, volume: Volume, node_name: str) -> bool:
    """Return whether a lost copy has a survivor, and no user has asked for its backup instead."""
    is_declined = any(lost.policy.prefers_backup for lost in volume.ledger.lost_on(node_name))
    return not is_declined and ledger.find_survivor(view, volume, node_name) is not None


def has_survivor(view: View, restore: Restore) -> bool:
    """Return whether a restore of lost data would bypass a survivor."""
    parts = ((view.get(Volume, part.volume_id), part.lost_node) for part in restore.parts)
    return any(volume and is_survived(view, volume, node_name) for volume, node_name in parts)
