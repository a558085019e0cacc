"""The order in which an update replaces the members of a cluster. Used by `rollout`."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.members import find_leader
from skep.domain.rows.updates import UpdateStatus
from skep.manager.orchestrator.core.availability import is_available
from skep.manager.orchestrator.core.progress import HELD_BACK, Phase, SlotUpdate
from skep.manager.orchestrator.core.slots import Slot
from skep.manager.orchestrator.core.snapshot import Snapshot

_UNFINISHED = (Phase.OUTDATED, Phase.CROWDED, *HELD_BACK, Phase.IN_FLIGHT)


def deferred_leader_slot(snapshot: Snapshot, updates: Sequence[SlotUpdate]) -> int | None:
    """Return the leader's slot if it must wait for other slots, so that leadership changes once.

    This is decided in every pass, because leadership may move during the update.
    """
    leader = find_leader(snapshot.tasks)
    if leader is None or not leader.is_wanted or not leader.status.is_available:
        return None
    others = (update for update in updates if update.slot.number != leader.slot)
    is_deferred = any(update.phase in _UNFINISHED for update in others)
    return leader.slot if is_deferred or any(map(_goes_first, snapshot.budget_peers())) else None


def _goes_first(peer: Snapshot) -> bool:
    """Return whether another service of the group is about to replace a follower."""
    service = peer.service
    is_updating = service.update is not None and service.update.state.is_active
    if not is_updating or service.queued_at_ns is not None or find_leader(peer.tasks) is not None:
        return False
    outdated = (task for task in peer.tasks if task.revision != service.task_revision)
    return any(is_available(peer, task) for task in outdated)


def find_stranded(snapshot: Snapshot, status: UpdateStatus, outdated: Sequence[Slot]) -> list[Slot]:
    """Return the members that are replaced immediately, regardless of the policy's parallelism.

    These members were never available, or were unavailable before the update started. If readiness
    requires a quorum, a fix that reached them one at a time would never become ready.
    """
    if not outdated or snapshot.budget() is None:
        return []
    return [
        slot
        for slot in outdated
        if not slot.is_serving
        and (
            slot.current.healthy_at_ns is None or slot.current.updated_at_ns <= status.started_at_ns
        )
    ]
