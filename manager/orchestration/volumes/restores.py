"""Explains why a volume is locked, or is only partly imported or restored."""

from __future__ import annotations

from skep.domain.base import NodeId
from skep.domain.rows.objects import Volume
from skep.explain.volume_recovery import Case, explain


def locked_reason(volume: Volume) -> str:
    """Return why a volume is locked by a running operation, or "" if it is not."""
    return (
        ""
        if volume.lock is None
        else f"volume {volume.display_name} is being {volume.lock.activity}"
    )


def unusable_reason(volume: Volume) -> str:
    """Return why an interrupted import or restore makes a volume unusable, or ""."""
    if not volume.ledger.partial_nodes:
        return ""
    return locked_reason(volume) or incomplete_reason(volume, volume.ledger.partial_nodes[0])


def incomplete_reason(volume: Volume, node_id: NodeId) -> str:
    """Return why a volume's files may be incomplete on a node, or "" if they are complete."""
    for copy in volume.ledger.partial:
        if copy.node_id == node_id or not volume.is_per_node:
            return explain(Case(volume, copy, copy.node_id))
    return ""
