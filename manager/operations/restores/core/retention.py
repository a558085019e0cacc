"""Expires retained copies, and compares their records with what nodes find on their disks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.messages.backups import RetainedFiles, why_cannot_back_up
from skep.domain.principal import ADMIN_ONLY
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.copies import RETAINED_COPIES_LIMIT, RETENTION_NS, RetainedCopy
from skep.domain.rows.ledger import CopyCondition
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration import ledger
from skep.manager.workloads.resources.core.volumes import choose_holder

# How often the remaining time is stored. A new leader does not count what was not stored.
COUNT_PERIOD_NS = 3600 * SECOND_NS
# A node makes the copy when the new task starts, which may first have to pull an image.
AWAITED_NS = 600 * SECOND_NS


class Store(NamedTuple):
    """A place with retained copies, and the node that can inspect it."""

    node_id: NodeId
    engine: str
    copies: tuple[RetainedCopy, ...]


def is_at_risk(view: View, volume: Volume) -> bool:
    """Return whether a volume's current data may be gone, so that nothing else may expire."""
    nodes = [view.get(Node, place.node_id) for place in volume.ledger.usable]
    return bool(
        volume.ledger.losses
        or volume.ledger.partial_nodes
        or (volume.is_per_node and not nodes)
        or any(node is None or not node.is_responsive for node in nodes)
        or any(copy.condition is CopyCondition.DIVERGED for copy in volume.ledger.held)
    )


def count_down(view: View, volume: Volume, elapsed_ns: Mapping[str, int], now_ns: int) -> Volume:
    """Return a volume whose copies have aged by these times, given by ID."""
    is_suspended = is_at_risk(view, volume)

    def age(copy: RetainedCopy) -> RetainedCopy:
        if copy.remaining_ns is None or not copy.is_available:
            return copy
        if is_suspended:
            return replace(copy, expires_at_ns=None)
        if copy.id not in elapsed_ns and copy.expires_at_ns is not None:
            return copy
        remaining_ns = max(copy.remaining_ns - elapsed_ns.get(copy.id, 0), 0)
        copy = replace(copy, remaining_ns=remaining_ns, expires_at_ns=now_ns + remaining_ns)
        return replace(copy, is_deleting=not remaining_ns)

    return ledger.set_retained(volume, map(age, volume.ledger.retained))


def list_stores(view: View, volume: Volume) -> Iterator[Store]:
    """Yield the places with a volume's retained copies that can be inspected now."""
    groups: dict[tuple[str, str], list[RetainedCopy]] = {}
    for copy in volume.ledger.retained:
        key = (copy.node_id, copy.engine) if volume.is_per_node else ("", "")
        groups.setdefault(key, []).append(copy)
    for copies in groups.values():
        node = choose_holder(view, volume, copies[-1])
        if node is not None and not why_cannot_back_up(node, needs_restic=False):
            yield Store(node.id, copies[-1].engine, tuple(copies))


def list_unrecorded_stores(view: View, volume: Volume) -> list[Store]:
    """Return the places whose retained copies have lost their records in a cluster restore."""
    settings = view.get(BackupSettings, SETTINGS_ID)
    if settings is None or not settings.restored_at_ns or volume.is_bind:
        return []
    recorded = {copy.node_id for copy in volume.ledger.retained}
    places = {
        (at.node_id, at.copy.engine) for at in volume.ledger.usable if at.node_id not in recorded
    }
    return [
        Store(node_id, engine, ())
        for node_id, engine in sorted(places)
        if volume.created_at_ns < settings.restored_at_ns
        and (node := view.get(Node, node_id))
        and not why_cannot_back_up(node, needs_restic=False)
    ]


def list_measured(store: Store) -> tuple[str, ...]:
    """Return the IDs for which a node need not report a size."""
    unmeasured = {copy.id for copy in store.copies if not copy.size_bytes}
    return tuple(sorted({"", *(copy.id for copy in store.copies)} - unmeasured))


def apply_listing(
    volume: Volume, store: Store, listing: Sequence[RetainedFiles], now_ns: int
) -> Volume:
    """Return a volume whose records match what a node has found in a store.

    A copy that has no record, as after the cluster's state was restored, never expires. Its origin
    is unknown, so it is only for admins.
    """
    sizes = {files.id: files.size_bytes for files in listing}
    inspected = {(copy.node_id, copy.id) for copy in store.copies}
    copies: list[RetainedCopy] = []
    for copy in volume.ledger.retained:
        if (copy.node_id, copy.id) not in inspected:
            copies.append(copy)
        elif (size_bytes := sizes.get(copy.id, 0)) != 0:
            copies.append(
                replace(copy, size_bytes=size_bytes or copy.size_bytes, missing_since_ns=None)
            )
        elif copy.id in sizes and not (copy.id or copy.size_bytes):
            # The volume had no files when it left this node.
            copies.append(replace(copy, size_bytes=0, missing_since_ns=None))
        elif _is_awaited(copy, now_ns):
            copies.append(copy)
        elif not copy.is_deleting:
            since_ns = copy.missing_since_ns or now_ns
            if now_ns - since_ns < RETENTION_NS:
                copies.append(replace(copy, missing_since_ns=since_ns))
    known = {"", *(copy.id for copy in copies)}
    for copy_id, size_bytes in sizes.items():
        if size_bytes and copy_id not in known and len(copies) < RETAINED_COPIES_LIMIT:
            new = RetainedCopy(node_id=store.node_id, engine=store.engine, retained_at_ns=now_ns)
            copies.append(replace(new, id=copy_id, size_bytes=size_bytes, restriction=ADMIN_ONLY))
    return ledger.set_retained(volume, copies)


def _is_awaited(copy: RetainedCopy, now_ns: int) -> bool:
    """Return whether a deploy has recorded a copy that its node may not have made yet."""
    is_unseen = copy.size_bytes is None and copy.remaining_ns is not None and bool(copy.id)
    return is_unseen and copy.is_available and now_ns - copy.retained_at_ns < AWAITED_NS
