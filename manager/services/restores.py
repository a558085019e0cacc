"""Keeps tasks away from a volume that is being restored, or that is only partly restored.

A restore has two phases. While the archive is uploaded, the node unpacks it next to the old files,
under a lock that the relaying leader holds. The node replaces the files only when the input ends,
and the leader passes that end on only after `start_replacing` is committed. So a new leader can
release all locks: an upload can no longer finish, and a restore that got further stays recorded in
`Volume.partly_restored_on` until one succeeds, or an operator accepts the files.
"""

from __future__ import annotations

from skep.domain.base import NodeId, VolumeId, replace
from skep.domain.rows.objects import Volume
from skep.errors import CallError, Code
from skep.manager.store.core.transaction import Transaction


def why_locked(volume: Volume) -> str:
    """Return why a volume is not available because a restore is running; "" if none is."""
    return f"volume {volume.name} is being restored" if volume.restore_id else ""


def why_unusable(volume: Volume) -> str:
    """Return why a running or interrupted restore keeps tasks from a volume; "" if none does."""
    if volume.restore_id or not volume.partly_restored_on:
        return why_locked(volume)
    return why_incomplete(volume, volume.partly_restored_on[0])


def why_incomplete(volume: Volume, node_id: NodeId) -> str:
    """Return why the files that a node sees of a volume may be incomplete; "" if they are not."""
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
    """Release a restored volume, and return its row. Raises CallError if the lock was lost."""
    return release(tx, _get_locked(tx, volume_id, restore_id), node_id)


def release(tx: Transaction, volume: Volume, node_id: NodeId) -> Volume:
    """Record that the files that a node sees of a volume are usable, and return the new row."""
    remaining = without_node(volume, node_id) if _is_per_node(volume) else ()
    volume = replace(volume, restore_id="", partly_restored_on=remaining)
    tx.update(volume)
    return volume


def without_node(volume: Volume, node_id: NodeId) -> tuple[NodeId, ...]:
    """Return `partly_restored_on` for when a node's own copy of the files no longer matters."""
    is_per_node = _is_per_node(volume)
    return tuple(
        other for other in volume.partly_restored_on if other != node_id or not is_per_node
    )


def unlock(
    tx: Transaction, volume_id: VolumeId, restore_id: str, intact_on: NodeId | None = None
) -> None:
    """Release the lock of a failed restore, unless another restore has it by now. `intact_on` is
    its node, if the files there are known to be whole."""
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
    """Whether each node has a separate copy of the files."""
    has_slots = bool(volume.places) or any(lost.node_name for lost in volume.lost)
    return has_slots or not (volume.driver or volume.driver_options)
