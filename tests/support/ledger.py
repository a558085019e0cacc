"""Builds the ledgers of volumes in any state, and checks those that Skep has written."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId, replace
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.ledger import Binding, Copy, CopyCondition, CopyRole, Ledger
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.command import decode_row, encode_row
from skep.manager.orchestration import ledger


def copy_on(node_id: str, service_name: str, slot: int = 1, **fields: Any) -> Copy:
    """Return a slot's copy, with any fields of `Copy` or `Binding`. With an ID, it is present."""
    flags = {name: fields.pop(name) for name in ("is_read_only", "is_network") if name in fields}
    copy = Copy(
        role=CopyRole.CURRENT,
        condition=CopyCondition.PRESENT if "id" in fields else CopyCondition.UNCONFIRMED,
        node_id=NodeId(node_id),
        bindings=(Binding(service_name=service_name, slot=slot, **flags),),
    )
    return replace(copy, **fields)


def lost_with(node_name: str, service_name: str, slot: int = 1, **fields: Any) -> Copy:
    """Return a slot's copy that was lost with its node."""
    gone = CopyCondition.NODE_GONE
    return copy_on("", service_name, slot, condition=gone, node_name=node_name, **fields)


def unknown_on(node_id: str, **fields: Any) -> Copy:
    """Return files that a node has reported, and that no slot uses."""
    copy = Copy(role=CopyRole.UNKNOWN, condition=CopyCondition.PRESENT, node_id=NodeId(node_id))
    return replace(copy, **fields)


def partial_on(node_id: str) -> Copy:
    """Return the files of an interrupted restore."""
    return Copy(role=CopyRole.PARTIAL, condition=CopyCondition.UNCONFIRMED, node_id=NodeId(node_id))


def build_ledger(*entries: Copy | RetainedCopy) -> Ledger:
    """Return a ledger. Copies that differ only in their bindings become one."""
    bindings: dict[Copy, list[Binding]] = {}
    for copy in entries:
        if isinstance(copy, Copy):
            bindings.setdefault(replace(copy, bindings=()), []).extend(copy.bindings)
    return Ledger(
        copies=tuple(replace(copy, bindings=tuple(slots)) for copy, slots in bindings.items()),
        retained=tuple(copy for copy in entries if isinstance(copy, RetainedCopy)),
    )


def with_copies(volume: Volume, *entries: Copy | RetainedCopy) -> Volume:
    """Return a volume with more copies."""
    old = volume.ledger
    return replace(volume, ledger=build_ledger(*old.copies, *old.retained, *entries))


def check_ledger(volume: Volume) -> None:
    """Verify a ledger's invariants, and that the previous release's form can store it."""
    ledger.check_invariants(volume)
    stored = decode_row(encode_row(volume, 1), 1)
    assert isinstance(stored, Volume)
    differences = set(stored.ledger.copies) ^ set(build_ledger(*volume.ledger.copies).copies)
    assert not differences, differences
    assert stored.ledger.usable == volume.ledger.usable, (stored, volume)
    assert stored.ledger.retained == volume.ledger.retained, (stored, volume)
