"""Prevents tasks from using a volume that is being restored or is only partly restored.

A restore has two phases. While the archive is uploaded, the node unpacks it next to the old files,
under a lock held by the relaying leader. The node replaces the files only at the end of the input,
and the leader forwards the end of the input only after `start_replacing` is committed. A new leader
can therefore release all locks. An upload in progress can no longer finish, and a restore that got
further stays recorded in `Volume.partly_restored_on` until a restore succeeds or an operator
accepts the files.
"""

from __future__ import annotations

from skep.domain.base import NodeId, VolumeId, replace
from skep.domain.rows.objects import Volume
from skep.errors import CallError, Code
from skep.manager.database.store.core.transaction import Transaction


def locked_reason(volume: Volume) -> str:
    """Return why a volume is locked by a running operation, or "" if it is not."""
    if volume.lock is not None:
        return f"volume {volume.name} is being {volume.lock.activity}"
    return f"volume {volume.name} is being restored" if volume.restore_id else ""


def unusable_reason(volume: Volume) -> str:
    """Return why a running or interrupted restore makes a volume unusable, or ""."""
    if volume.restore_id:
        return locked_reason(volume)
    if not volume.partly_restored_on:
        return ""
    return incomplete_reason(volume, volume.partly_restored_on[0])


def incomplete_reason(volume: Volume, node_id: NodeId) -> str:
    """Return why a volume's files may be incomplete on a node, or "" if they are complete."""
    is_per_node = _is_per_node(volume)
    if not volume.partly_restored_on or (is_per_node and node_id not in volume.partly_restored_on):
        return ""
    node = f" --node {node_id}" if is_per_node else ""
    return (
        f"a restore of volume {volume.name} was interrupted, so its files may be incomplete: run "
        f"'skep volume restore {volume.name} FILE{node}' again, or accept them as they are with "
        f"'skep volume restore {volume.name} --existing{node}'"
    )


def start_replacing(tx: Transaction, volume_id: VolumeId, restore_id: str, node_id: NodeId) -> None:
    """Record that a node is about to replace files. Raises CallError if the lock was lost."""
    volume = _get_locked(tx, volume_id, restore_id)
    if node_id not in volume.partly_restored_on:
        tx.update(replace(volume, partly_restored_on=(*volume.partly_restored_on, node_id)))


def finish(tx: Transaction, volume_id: VolumeId, restore_id: str, node_id: NodeId) -> Volume:
    """Unlock a restored volume, and return its row. Raises CallError if the lock was lost."""
    return release(tx, _get_locked(tx, volume_id, restore_id), node_id)


def release(tx: Transaction, volume: Volume, node_id: NodeId) -> Volume:
    """Record that a volume's files are usable on a node, and return the updated row."""
    remaining = without_node(volume, node_id) if _is_per_node(volume) else ()
    volume = replace(volume, restore_id="", partly_restored_on=remaining)
    tx.update(volume)
    return volume


def without_node(volume: Volume, node_id: NodeId) -> tuple[NodeId, ...]:
    """Return `partly_restored_on` without this node, if the volume has per-node copies."""
    is_per_node = _is_per_node(volume)
    return tuple(
        other_id for other_id in volume.partly_restored_on if other_id != node_id or not is_per_node
    )


def unlock(
    tx: Transaction, volume_id: VolumeId, restore_id: str, intact_on: NodeId | None = None
) -> None:
    """Release the lock of a failed restore, unless another restore now holds it.

    `intact_on` is the restore's node, if its files are known to be intact.
    """
    volume = tx.get(Volume, volume_id)
    if volume is not None and volume.restore_id == restore_id:
        remaining = tuple(node_id for node_id in volume.partly_restored_on if node_id != intact_on)
        tx.update(replace(volume, restore_id="", partly_restored_on=remaining))


def unlock_all(tx: Transaction) -> None:
    """Release the locks of restores that were interrupted by a leader change."""
    for volume in tx.all(Volume):
        if volume.restore_id:
            unlock(tx, volume.id, volume.restore_id)


def _get_locked(tx: Transaction, volume_id: VolumeId, restore_id: str) -> Volume:
    volume = tx.get(Volume, volume_id)
    if volume is None or volume.restore_id != restore_id:
        raise CallError(Code.UNKNOWN, "the leader changed during the restore; run it again")
    return volume


def _is_per_node(volume: Volume) -> bool:
    """Return whether each node has a separate copy of the files."""
    has_slots = bool(volume.locations) or any(lost.node_name for lost in volume.lost)
    return has_slots or not (volume.driver or volume.driver_options)
