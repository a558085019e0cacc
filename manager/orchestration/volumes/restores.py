"""Prevents tasks from using a volume that is only partly imported or restored.

A node is added to `Volume.partly_restored_on` when its files may be incomplete, and stays there
until an import or restore succeeds, or an operator accepts the files.
"""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.transaction import Transaction


def locked_reason(volume: Volume) -> str:
    """Return why a volume is locked by a running operation, or "" if it is not."""
    return "" if volume.lock is None else f"volume {volume.name} is being {volume.lock.activity}"


def unusable_reason(volume: Volume) -> str:
    """Return why an interrupted import or restore makes a volume unusable, or ""."""
    if not volume.partly_restored_on:
        return ""
    return locked_reason(volume) or incomplete_reason(volume, volume.partly_restored_on[0])


def incomplete_reason(volume: Volume, node_id: NodeId) -> str:
    """Return why a volume's files may be incomplete on a node, or "" if they are complete."""
    is_per_node = volume.is_per_node
    if not volume.partly_restored_on or (is_per_node and node_id not in volume.partly_restored_on):
        return ""
    node = f" --node {node_id}" if is_per_node else ""
    return (
        f"an import or restore of volume {volume.name} was interrupted, so its files may be "
        f"incomplete: run 'skep volume import {volume.name} FILE{node}', or accept them as they "
        f"are with 'skep volume recover {volume.name} --existing{node}'"
    )


def release(tx: Transaction, volume: Volume, node_id: NodeId) -> Volume:
    """Record that a volume's files are usable on a node, and return the updated row."""
    remaining = without_node(volume, node_id) if volume.is_per_node else ()
    volume = replace(volume, partly_restored_on=remaining)
    tx.update(volume)
    return volume


def without_node(volume: Volume, node_id: NodeId) -> tuple[NodeId, ...]:
    """Return `partly_restored_on` without this node, if the volume has per-node copies."""
    is_per_node = volume.is_per_node
    return tuple(
        other_id for other_id in volume.partly_restored_on if other_id != node_id or not is_per_node
    )
