"""Explains why a volume is locked, or is only partly imported or restored."""

from __future__ import annotations

from skep.domain.base import NodeId
from skep.domain.rows.objects import Volume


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
    is_per_node = volume.is_per_node
    if not volume.ledger.partial_nodes or (
        is_per_node and node_id not in volume.ledger.partial_nodes
    ):
        return ""
    node = f" --node {node_id}" if is_per_node else ""
    return (
        f"an import or restore of volume {volume.display_name} was interrupted, so its files may "
        f"be incomplete: run 'skep volume import {volume.display_name} FILE{node}', or accept them "
        f"as they are with 'skep volume recover {volume.display_name} --existing{node}'"
    )
