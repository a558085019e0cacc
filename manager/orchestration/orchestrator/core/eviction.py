"""Replaces tasks that are on lost nodes or that must be evicted from healthy nodes.

`reconcile` calls these functions for each slot with a current task that cannot stay on its node.
The order of events is described in that module.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.listening import Listening
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState
from skep.manager.orchestration.orchestrator.core.pacing import defer_replacement
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.progress import is_held_back
from skep.manager.orchestration.orchestrator.core.restart import steady_after_ns
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_live,
    may_get_traffic,
    may_serve,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot


def build_successor(
    snapshot: Snapshot,
    slot: Slot,
    *,
    attempt: int = 0,
    start_at_ns: int | None = None,
    stopped: Task | None = None,
) -> Task:
    """Build the next task for a slot.

    The new task waits until `start_at_ns` and until its blockers, including `stopped`, have
    terminated. If an update is holding back the current task, it holds back the new task too.

    The new task keeps the revision of the desired task that it replaces. If no task is desired, it
    gets the target revision, unless that revision has not been rolled out successfully yet.
    """
    revision = slot.current.revision if slot.current.is_wanted else slot.target
    status = snapshot.service.update
    if slot.current.revision == snapshot.base_task_revision and status and status.state.is_on_trial:
        revision = slot.current.revision
    new = snapshot.new_task(slot.number, revision, slot.current.pinned_node_id)
    is_same_revision = revision == slot.current.revision
    steady_ns = steady_after_ns(snapshot, slot.chain) if is_same_revision else 0
    is_stopped_alive = stopped is not None and snapshot.is_alive(stopped)
    is_waiting = start_at_ns is not None or is_stopped_alive or snapshot.is_blocked(new)
    is_waiting = is_waiting or is_held_back(snapshot, slot)
    return replace(
        new,
        desired_state=DesiredState.READY if is_waiting else DesiredState.RUNNING,
        attempt=attempt,
        start_at_ns=start_at_ns,
        steady_after_ns=steady_ns,
    )


def replace_lost(snapshot: Snapshot, slot: Slot, reason: str, plan: Plan) -> None:
    """Replace a slot's current task after its node was lost.

    The old task remains desired until its successor is healthy, unless it had not started, a
    predecessor is still running, or its node was removed.
    """
    old = slot.current
    if old.pinned_node_id is not None or old.owner_task_ids:
        # The task is tied to this node, so wait for the node to recover or its owner to move.
        if old.lost_at_ns is None:
            plan.decide().mark_lost(old, snapshot.now_ns, reason)
        return
    if defer_replacement(snapshot, old, reason, plan):
        return
    if (
        slot.predecessors
        or old.desired_state is DesiredState.READY
        or old.node_id not in snapshot.nodes
    ):
        replace_immediately(snapshot, slot, reason, plan)
        return
    decision = plan.decide()
    decision.mark_lost(old, snapshot.now_ns, reason)
    decision.create(build_successor(snapshot, slot, attempt=old.attempt), f"evicted: {reason}")


def replace_immediately(snapshot: Snapshot, slot: Slot, reason: str, plan: Plan) -> None:
    """Stop and replace a task that must be evicted from its node.

    This does not count as a restart attempt, and any pending restart delay still applies. If the
    node is lost, the successor does not wait for the old task to stop, since the node cannot report
    that.
    """
    old = slot.current
    is_delayed = old.start_at_ns is not None and old.start_at_ns > snapshot.now_ns
    new = build_successor(
        snapshot,
        slot,
        attempt=old.attempt,
        start_at_ns=old.start_at_ns if is_delayed else None,
        stopped=old,
    )
    decision = plan.decide()
    decision.stop(old, reason)
    decision.create(new, f"evicted: {reason}")


def move_slot(snapshot: Snapshot, slot: Slot, reason: str, plan: Plan, moving: int) -> int:
    """Move a slot to another node. Return 1 if a gradual move was started, or 0 otherwise.

    If the slot's task is running, its successor starts first, or is prepared first if the two must
    not overlap. The number of concurrent moves is limited by the update parallelism. A task on a
    drained node is stopped immediately if its data cannot move, because waiting would only delay
    the operator.
    """
    old = slot.current
    # An unready task is not stopped for a constraint that no other node may satisfy.
    is_alone = is_live(old) and not slot.predecessors
    is_worth_keeping = may_get_traffic(old) or (is_alone and not snapshot.is_draining(old))
    if not may_serve(old) and any(map(may_get_traffic, slot.predecessors)):
        is_worth_keeping = False  # It has not taken over yet.
    if not is_worth_keeping or snapshot.is_held_on_drained_node(old):
        replace_immediately(snapshot, slot, reason, plan)
        return 0
    if _move_successors(snapshot, slot, old):
        # The successor has exhausted its restart policy. Keep the old task until the move deadline,
        # then try again unless the node is drained.
        deadline_ns = move_deadline_ns(snapshot, slot, old)
        if snapshot.now_ns < deadline_ns:
            plan.recheck(deadline_ns)
            return 0
        if snapshot.is_draining(old) and awaits_listener(snapshot, slot, old):
            return 0
        if snapshot.is_draining(old):
            plan.decide().stop(old, f"{reason}, and no replacement became healthy")
            return 0
    parallelism = snapshot.spec.update.parallelism
    if parallelism and moving >= parallelism:
        return 0
    plan.decide().create(build_successor(snapshot, slot, attempt=old.attempt), f"moving: {reason}")
    return 1


def is_moving(snapshot: Snapshot, slot: Slot) -> bool:
    """Return whether a slot is moving to another node.

    During a move, the old task runs until its successor is healthy. A slot does not count as moving
    if its successor cannot be scheduled.
    """
    if len(slot.tasks) == 1:
        return False
    current = slot.current
    can_place = current.node_id is not None or not current.status.error
    return can_place and any(
        snapshot.eviction_reason(old) is not None and snapshot.loss_reason(old) is None
        for old in slot.predecessors
    )


def cancel_move(snapshot: Snapshot, slot: Slot, plan: Plan) -> bool:
    """Cancel a move if the task no longer needs to be evicted. Return whether it was canceled.

    The successor is removed unless it is already healthy, because it might wait forever for
    resources that the old task holds.
    """
    current = slot.current
    if may_serve(current):
        return False
    for old in slot.predecessors:
        is_fit = snapshot.loss_reason(old) is None and snapshot.eviction_reason(old) is None
        if old.revision == current.revision and is_live(old) and is_fit:
            decision = plan.decide()
            for task in _successors(slot, old):
                # Remove the task so that it does not count as the successor in a later move.
                decision.stop(task, "its predecessor may stay", remove=True)
            return True
    return False


def _successors(slot: Slot, old: Task) -> list[Task]:
    after = slot.tasks[slot.tasks.index(old) + 1 :]
    return [task for task in after if task.revision in (old.revision, slot.current.revision)]


def _move_successors(snapshot: Snapshot, slot: Slot, old: Task) -> list[Task]:
    """Return the successor tasks of the current move, excluding those of earlier moves."""
    since_ns = snapshot.node_changed_at_ns(old)
    if not snapshot.is_draining(old):
        # The service's placement may have been corrected in the meantime.
        since_ns = max(since_ns, snapshot.service.updated_at_ns)
    return [
        task for task in _successors(slot, old) if task.is_wanted or task.created_at_ns > since_ns
    ]


def awaits_listener(snapshot: Snapshot, slot: Slot, old: Task) -> bool:
    """Return whether an evicted task listens, and a successor has started but never did.

    The move has then failed, and even a drain keeps the old task, unless it is forced. Successors
    from before the latest change to the node count too, because the next one may not have started.
    """
    node = snapshot.nodes.get(old.node_id) if old.node_id else None
    if old.status.listening is not Listening.YES or (node is not None and node.ignores_budget):
        return False
    return any(task.status.listening is Listening.AWAITED for task in _successors(slot, old))


def move_deadline_ns(snapshot: Snapshot, slot: Slot, old: Task) -> int:
    """Return the deadline for an evicted task's successor to become healthy.

    The successor may have been created by an update before the move started. Unless the node is
    drained, each attempt gets the full timeout.
    """
    first_or_last = min if snapshot.is_draining(old) else max
    created = [task.created_at_ns for task in _move_successors(snapshot, slot, old)]
    started_at_ns = first_or_last(created, default=snapshot.now_ns)
    timeout_ns = snapshot.start_bound_ns(slot.current) + snapshot.spec.update.healthy_deadline_ns
    return snapshot.timeline.add(max(started_at_ns, snapshot.node_changed_at_ns(old)), timeout_ns)
