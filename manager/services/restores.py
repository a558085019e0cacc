"""Locks a volume while its files are being restored.

A task that started during a restore would have its files replaced, and lose what it had written.
The leader that relays the restore holds the lock, so every new leader releases all locks.
"""

from __future__ import annotations

from skep.domain.base import VolumeId, replace
from skep.domain.rows.objects import Volume
from skep.manager.store.core.transaction import Transaction


def why_locked(volume: Volume) -> str:
    """Return why a volume is not available because of a restore; "" if it is."""
    return f"volume {volume.name} is being restored" if volume.restore_id else ""


def unlock(tx: Transaction, volume_id: VolumeId, restore_id: str) -> None:
    """Release a volume's lock, unless another restore has it by now."""
    volume = tx.get(Volume, volume_id)
    if volume is not None and volume.restore_id == restore_id:
        tx.update(replace(volume, restore_id=""))


def unlock_all(tx: Transaction) -> None:
    """Release the locks of restores that were interrupted by a leader change."""
    for volume in tx.all(Volume):
        if volume.restore_id:
            unlock(tx, volume.id, volume.restore_id)
