"""The order in which an update replaces the members of a cluster. Used by `rollout`."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.members import find_leader
from skep.domain.rows.objects import Task
from skep.domain.rows.updates import UpdateStatus
from skep.manager.orchestration.orchestrator.core.availability import is_available
from skep.manager.orchestration.orchestrator.core.disruptions import Ledger
from skep.manager.orchestration.orchestrator.core.progress import HELD_BACK, Phase, SlotUpdate
from skep.manager.orchestration.orchestrator.core.slots import Slot
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot

_UNFINISHED = (Phase.OUTDATED, Phase.CROWDED, *HELD_BACK, Phase.IN_FLIGHT)


def find_deferred_leader(snapshot: Snapshot, updates: Sequence[SlotUpdate]) -> int | None:
    """Return the leader's slot if it must wait for other slots, so that leadership changes once.

    This is decided in every pass, because leadership moves during the update.
    """
    leader = find_leader(snapshot.tasks)
    if leader is None or not leader.is_wanted or not leader.is_available:
        return None
    others = (update for update in updates if update.slot.number != leader.slot)
    is_deferred = any(update.phase in _UNFINISHED for update in others)
    # A forced update must not wait for an update that the budget can block.
    peers = (p for p in snapshot.budget_peers() if _is_forced(p) or not _is_forced(snapshot))
    return leader.slot if is_deferred or any(map(_goes_first, peers)) else None


def _is_forced(snapshot: Snapshot) -> bool:
    return snapshot.service.update is not None and snapshot.service.update.ignores_budget


def _goes_first(peer: Snapshot) -> bool:
    """Return whether another service of the group is about to replace a follower."""
    service = peer.service
    is_updating = service.update is not None and service.update.state.is_active
    if not is_updating or service.queued_at_ns is not None or find_leader(peer.tasks) is not None:
        return False
    outdated = (task for task in peer.tasks if task.revision != service.task_revision)
    return any(is_available(peer, task) for task in outdated)


def find_stranded(snapshot: Snapshot, status: UpdateStatus, outdated: Sequence[Slot]) -> list[Slot]:
    """Return the members that are replaced regardless of the policy's parallelism.

    These members were never available, or were unavailable before the update started. If readiness
    requires a quorum, a fix that reached them one at a time would never become ready. The budget
    still limits the stops of members that are running, unless it is overridden.
    """
    if not outdated or snapshot.budget() is None:
        return []

    def is_stranded(task: Task) -> bool:
        since_ns = task.ready_changed_at_ns if task.status.is_unready else task.updated_at_ns
        return task.healthy_at_ns is None or since_ns <= status.started_at_ns

    return [slot for slot in outdated if not slot.is_serving and is_stranded(slot.current)]


def find_unreachable(snapshot: Snapshot, outdated: Sequence[Slot]) -> frozenset[int]:
    """Return the slots on lost nodes that an update must leave alone for now.

    These members may only be cut off from the managers, and cannot be replaced on another node. If
    more of them were told to stop than the budget allows, they would all stop on reconnecting.
    """

    def may_be_serving(task: Task) -> bool:
        is_lost = task.node_id in snapshot.nodes and snapshot.loss_reason(task) is not None
        if not (is_lost and task.is_wanted and task.status.is_up and task.status.is_healthy):
            return False
        return snapshot.forbids_overlap(task) and snapshot.is_pinned(task)

    if not outdated or snapshot.budget() is None or _is_forced(snapshot):
        return frozenset()
    lost = frozenset(slot.number for slot in outdated if any(map(may_be_serving, slot.tasks)))
    return lost if lost and Ledger(snapshot).is_exceeded else frozenset()
