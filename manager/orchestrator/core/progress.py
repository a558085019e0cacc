"""How far an update or rollback is in one slot, derived from the slot's tasks.

`rollout` calls `slot_update` for every slot in every pass, and decides by the results which slots
to update next. `reconcile` uses the rules about predecessors.
"""

from __future__ import annotations

import enum
import itertools
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import Cause
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import RestartCondition, UpdateOrder, UpdatePolicy
from skep.manager.orchestrator.core.slots import Slot, is_done, is_given_up, is_running
from skep.manager.orchestrator.core.snapshot import Snapshot

STOP_FIRST = UpdateOrder.STOP_FIRST
# The `start_at_ns` of a task that takes its predecessor's place once it is ready, whatever the
# order: no node has room for both, or a user restarts the predecessor.
TAKES_PLACE_NS = 0
# The scheduler reassigns freed capacity well within this time.
SCHEDULING_NS = SECOND_NS


class Phase(enum.Enum):
    """How far an update is in one slot."""

    OUTDATED = "outdated"  # The current task has another revision.
    REVERTIBLE = "revertible"  # The same, but a task of the target revision is still running.
    CROWDED = "crowded"  # No node has room for the current task beside its predecessor.
    PREPARING = "preparing"  # The current task isn't ready yet; its predecessor is kept.
    PREPARED = "prepared"  # The current task can start once its predecessor has stopped.
    IN_FLIGHT = "in flight"  # The current task is becoming healthy.
    UNPLACED = "unplaced"  # It finds no node, which may not be the release's fault.
    DONE = "done"  # Healthy, or completed.
    FAILED = "failed"  # Failed during this update, which continues without it.


HELD_BACK = (Phase.PREPARING, Phase.PREPARED)
"""While a slot is in one of these, its old task goes on."""


@dataclass(frozen=True)
class SlotUpdate:
    """The state of an update in one slot.

    `is_busy`: the slot counts towards the policy's parallelism. `is_monitored`: it is healthy, but
    the monitor period isn't over. `recheck_at_ns`: when this changes by the passing of time alone.
    """

    slot: Slot
    phase: Phase
    is_busy: bool = False
    is_monitored: bool = False
    recheck_at_ns: int | None = None
    why: str = ""
    cause: Cause | None = None


def effective_order(snapshot: Snapshot, policy: UpdatePolicy) -> UpdateOrder:
    """The policy's order, or stop-first if tasks must not overlap, or not on one node. A policy
    without an order was not decided by this version, for which that meant stop-first."""
    if snapshot.has_single_writers or snapshot.excludes_successor(snapshot.service.task_revision):
        return STOP_FIRST
    return policy.order or STOP_FIRST


def slot_update(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> SlotUpdate:
    """Determines how far the update that `status` describes is in a slot."""
    target, current = snapshot.service.task_revision, slot.current
    if current.revision != target:
        kept = (task for task in slot.predecessors if task.is_wanted and not task.is_terminal)
        if any(task.revision == target for task in kept):
            return SlotUpdate(slot, Phase.REVERTIBLE)
        # A failed slot is left as it is; an old task may still be serving there.
        phase = Phase.FAILED if slot.number in status.failed_slots else Phase.OUTDATED
        return SlotUpdate(slot, phase)
    if _is_from_earlier_update(slot, status):
        return SlotUpdate(slot, Phase.OUTDATED)
    if _is_untouched(slot, status):
        return SlotUpdate(slot, Phase.DONE)
    failure, cause = _failure(snapshot, slot, status)
    # An earlier attempt in this slot may have failed.
    if (handing_over := _hand_over_update(snapshot, slot, status)) is not None:
        return handing_over
    if failure or slot.number in status.failed_slots:
        # It may have been prepared since, and become healthy after all.
        ends_ns = _deadline_ns(snapshot, slot, status)
        is_trying = not slot.is_serving and (not failure or _starts_first(slot))
        is_trying = is_trying and snapshot.now_ns < ends_ns
        recheck_at_ns = ends_ns if is_trying else None
        return SlotUpdate(
            slot, Phase.FAILED, is_trying, recheck_at_ns=recheck_at_ns, why=failure, cause=cause
        )
    if is_done(snapshot, current):
        ended_ns = current.ended_ns if current.ended_ns is not None else snapshot.now_ns
        return _healthy_update(snapshot, slot, ended_ns, status.policy.delay_ns, 0)
    # An older serving task has already proven itself; it is only moving.
    tasks = (task for task in (current, *slot.predecessors) if task.revision == target)
    good = next(filter(is_running, tasks), None)
    if good is not None:
        healthy_ns = good.healthy_ns if good.healthy_ns is not None else snapshot.now_ns
        policy = status.policy
        return _healthy_update(snapshot, slot, healthy_ns, policy.delay_ns, policy.monitor_ns)
    if _is_unplaceable(snapshot, slot):
        return _unplaced_update(snapshot, slot)
    ends_ns = _deadline_ns(snapshot, slot, status)
    if snapshot.now_ns >= ends_ns:
        limit_s = status.policy.healthy_deadline_ns / 1e9
        seen = current.status.error or current.status.message or current.status.state.value
        why = f"{_label(current)} did not become healthy within {limit_s:g} s ({seen})"
        return SlotUpdate(slot, Phase.FAILED, why=why, cause=current.status.cause)
    if current.pinned_node_id is not None and not _may_be_placed(current):
        # Only if the release fits on no other node, either, has it failed.
        return SlotUpdate(slot, Phase.UNPLACED, recheck_at_ns=ends_ns)
    # A new slot is busy unless the scheduler has found no node for it.
    is_busy = slot.was_ever_placed or not current.status.error
    changing = SlotUpdate(slot, Phase.IN_FLIGHT, is_busy=is_busy, recheck_at_ns=ends_ns)
    preparing = SlotUpdate(slot, Phase.PREPARING, recheck_at_ns=ends_ns)
    return preparing if is_held_back(snapshot, slot) else changing


def _hand_over_update(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> SlotUpdate | None:
    """The state of a slot whose current task can take over from its predecessor, or can only have
    that one's place; None for others."""
    if _may_take_over(snapshot, slot):
        return SlotUpdate(slot, Phase.PREPARED)
    if not is_crowded(snapshot, slot):
        return None
    # There may be room for both as soon as another slot's old task has stopped.
    free_ns = _reassigned_ns(snapshot, slot) if status.may_stop_first else 0
    if snapshot.now_ns < free_ns:
        return SlotUpdate(slot, Phase.IN_FLIGHT, is_busy=True, recheck_at_ns=free_ns)
    return SlotUpdate(slot, Phase.CROWDED)


def _unplaced_update(snapshot: Snapshot, slot: Slot) -> SlotUpdate:
    """A slot whose current task can't be placed. Another slot may have taken its node while
    leaving its own. Until the scheduler has reassigned what that frees, this slot counts as
    busy."""
    if slot.current.pinned_node_id is not None:
        return SlotUpdate(slot, Phase.UNPLACED)
    free_ns = _reassigned_ns(snapshot, slot)
    if slot.was_ever_placed and snapshot.now_ns < free_ns:
        return SlotUpdate(slot, Phase.IN_FLIGHT, is_busy=True, recheck_at_ns=free_ns)
    return SlotUpdate(slot, Phase.UNPLACED)


def _reassigned_ns(snapshot: Snapshot, slot: Slot) -> int:
    """When the scheduler has certainly reassigned what the service's leaving tasks free."""
    ended_ns = snapshot.last_ended_ns
    reassigned_ns = ended_ns + SCHEDULING_NS if ended_ns > slot.current.updated_ns else 0
    return max(snapshot.all_stopped_ns, reassigned_ns)


def is_held_back(snapshot: Snapshot, slot: Slot) -> bool:
    """Whether the current task waits for the update to stop its predecessor, a task of another
    revision. That one serves until the current task is ready and it is the slot's turn."""
    if len(slot.tasks) == 1:
        return False
    status, current = snapshot.service.update, slot.current
    if status is None or current.desired_state is not DesiredState.READY:
        return False
    takes_place = status.may_stop_first and current.start_at_ns == TAKES_PLACE_NS
    if not takes_place and effective_order(snapshot, status.policy) is not STOP_FIRST:
        return False
    return any(old.revision != current.revision for old in slot.predecessors)


def is_crowded(snapshot: Snapshot, slot: Slot) -> bool:
    """Whether the current task was to run beside its predecessor, for which no node has room, and
    may have that one's place."""
    status, current = snapshot.service.update, slot.current
    return (
        len(slot.tasks) > 1
        and status is not None
        and (status.may_stop_first or effective_order(snapshot, status.policy) is STOP_FIRST)
        and current.desired_state is DesiredState.RUNNING
        and current.node_id is None
        and bool(current.status.error)
        and any(is_running(old) and old.revision != current.revision for old in slot.predecessors)
        and can_place(snapshot, slot, current.revision)
    )


def _may_take_over(snapshot: Snapshot, slot: Slot) -> bool:
    """Whether the current task is held back, and its predecessor may stop or serves no more."""
    current = slot.current
    is_ready = (
        current.status.state is TaskState.READY
        and snapshot.loss_reason(current) is None
        and (current.start_at_ns is None or current.start_at_ns <= snapshot.now_ns)
    )
    return is_held_back(snapshot, slot) and (is_ready or not slot.is_serving)


def _starts_first(slot: Slot) -> bool:
    """Whether the current task is the first one of its revision in the slot that gets as far as its
    start; earlier ones couldn't be prepared."""
    current = slot.current
    is_starting = current.healthy_ns is None and not current.is_terminal
    return is_starting and all(
        task.status.state is TaskState.REJECTED for task in slot.chain if task is not current
    )


def is_kept_until_proven(snapshot: Snapshot, slot: Slot, old: Task) -> bool:
    """Whether a predecessor runs beside the healthy current task until the release is proven. A
    passed health check is proof enough."""
    status = snapshot.service.update
    return (
        status is not None
        and status.is_unproven
        and not snapshot.has_health_test
        and slot.current.revision == snapshot.service.task_revision != old.revision
        # If the current task must move, it has a successor of its own already.
        and snapshot.eviction_reason(slot.current) is None
    )


def can_place(snapshot: Snapshot, slot: Slot, revision: int) -> bool:
    """Whether a task of this revision has a node in the slot, or would fit on the slot's last
    one."""
    if slot.current.node_id is not None and slot.current.revision == revision:
        return True
    last = next((task.node_id for task in reversed(slot.tasks) if task.node_id), None)
    node_id = slot.current.pinned_node_id or last
    return node_id is not None and snapshot.has_room(
        node_id, replace(slot.current, revision=revision)
    )


def _is_unplaceable(snapshot: Snapshot, slot: Slot) -> bool:
    """Whether the current task can't be placed, for reasons that aren't the release's fault: the
    last release that had a node wouldn't fit either, or the slot's only node is lost, or has no
    room while others do."""
    current, revision = slot.current, slot.current.revision
    if current.pinned_node_id is not None and snapshot.loss_reason(current) is not None:
        return True
    if _may_be_placed(current):
        return False
    if current.pinned_node_id is not None and is_placed_elsewhere(snapshot, current):
        return True
    others = (task for task in reversed(slot.tasks) if task.revision != revision and task.node_id)
    before = next((task.revision for task in others), snapshot.base_task_revision or revision)
    return not any(can_place(snapshot, slot, number) for number in (revision, before))


def _may_be_placed(task: Task) -> bool:
    """Whether a task has a node, or the scheduler has yet to look for one."""
    return task.node_id is not None or not task.status.error


def is_placed_elsewhere(snapshot: Snapshot, waiting: Task) -> bool:
    """Whether other nodes have room for tasks like this one, which waits for the only node that may
    run it."""
    return waiting.revision in snapshot.placed_revisions


def refusal(slot: Slot) -> Task | None:
    """The newest task that the slot's only node couldn't get ready, unless it has started others of
    the same revision; None also if the slot may use any node."""
    own = [task for task in slot.tasks if task.revision == slot.target]
    refused = [task for task in own if task.status.state is TaskState.REJECTED]
    started = (TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED)
    if slot.current.pinned_node_id is None or any(task.status.state in started for task in own):
        return None
    return refused[-1] if refused else None


def _is_from_earlier_update(slot: Slot, status: UpdateStatus) -> bool:
    """Whether the current task failed or ended before this update began, which may have used the
    same revision. Each update gives a release a new chance."""
    current = slot.current
    if not is_given_up(current) or current.created_ns >= status.started_ns:
        return False
    has_failed = current.status.state in (TaskState.FAILED, TaskState.REJECTED)
    return current is not slot.tasks[-1] or has_failed


def _is_untouched(slot: Slot, status: UpdateStatus) -> bool:
    """Whether a rollback has nothing to do in the slot, since the slot never left the release
    that is being restored."""
    if status.state is not UpdateState.ROLLBACK_STARTED:
        return False
    if slot.current.created_ns < status.started_ns:
        return True
    # The current task may continue a chain of replacements that began before the rollback. A chain
    # that had ended by then doesn't count, nor does one beside a task of another release.
    alive = {task.id: task for task in slot.tasks if _was_alive(task, status.started_ns)}
    follows_one = any(task.id in alive for task in slot.chain)
    return follows_one and all(task.revision == slot.current.revision for task in alive.values())


def _was_alive(task: Task, at_ns: int) -> bool:
    return task.created_ns < at_ns and (task.ended_ns is None or task.ended_ns >= at_ns)


def _healthy_update(
    snapshot: Snapshot, slot: Slot, since_ns: int, delay_ns: int, monitor_ns: int
) -> SlotUpdate:
    """A slot that has been healthy since `since_ns`: busy for the delay, monitored for the
    monitor period."""
    free_ns, stable_ns = since_ns + delay_ns, since_ns + monitor_ns
    return SlotUpdate(
        slot,
        Phase.DONE,
        is_busy=snapshot.now_ns < free_ns,
        is_monitored=snapshot.now_ns < stable_ns,
        recheck_at_ns=min(
            (at for at in (free_ns, stable_ns) if at > snapshot.now_ns), default=None
        ),
    )


def _failure(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> tuple[str, Cause | None]:
    """Why the update failed in the slot; empty if it didn't."""
    for task in slot.tasks:
        is_right = task.revision == snapshot.service.task_revision
        ended_ns = task.ended_ns if task.ended_ns is not None else snapshot.now_ns
        if is_right and ended_ns >= status.started_ns and _ended_early(snapshot, task, status):
            seen = task.status.error or task.status.message or task.status.state.value
            return f"{_label(task)}: {seen}", task.status.cause
    current = slot.current
    if is_given_up(current) and current.status.state in (TaskState.FAILED, TaskState.REJECTED):
        why = current.status.error or current.status.state.value
        return f"{_label(current)}: {why}", current.status.cause
    return "", None


def _ended_early(snapshot: Snapshot, task: Task, status: UpdateStatus) -> bool:
    """Whether a task ended by itself before it became healthy, or too soon afterwards. A task
    that is unhealthy again will end soon, perhaps after the monitor period."""
    has_ended = task.status.state in (TaskState.FAILED, TaskState.REJECTED) or (
        task.status.state is TaskState.COMPLETE
        and snapshot.spec.task.restart.condition is RestartCondition.ANY
    )
    is_sick = task.is_wanted and task.status.state is TaskState.RUNNING and not is_running(task)
    if not has_ended and not (is_sick and task.sick_ns is not None):
        return False
    end_ns = task.sick_ns if task.sick_ns is not None else task.ended_ns
    if task.healthy_ns is None or end_ns is None:
        return True
    return end_ns - task.healthy_ns < status.policy.monitor_ns


def _deadline_ns(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> int:
    """When a slot that isn't healthy counts as failed. The time starts when this update began to
    change the slot, and not before the old task has stopped."""
    current = slot.current
    since_ns, stop_ns = status.started_ns, 0
    if current.healthy_ns is not None:
        lost_ns = next((at for at in (current.sick_ns, current.ended_ns) if at is not None), None)
        since_ns = max(since_ns, lost_ns or current.updated_ns)
    else:
        trying = itertools.takewhile(lambda task: task.healthy_ns is None, reversed(slot.chain))
        # Earlier attempts may be from before the update was resumed, which reached the slot later.
        created = (task.created_ns for task in trying if task.created_ns >= status.started_ns)
        since_ns = min(created, default=since_ns)
    is_waiting = current.node_id is not None and is_held_back(snapshot, slot)
    for task in slot.tasks:
        if task.revision != current.revision and task.ended_ns is not None:
            since_ns = max(since_ns, task.ended_ns)
        # Getting ready on a node has as much time as if the predecessor stopped meanwhile.
        is_kept = is_waiting and task.is_wanted and task is not current
        if is_kept or snapshot.is_stopping(task):
            since_ns = max(since_ns, task.updated_ns)
            stop_ns = max(stop_ns, snapshot.stop_bound_ns(task))
    start_ns = snapshot.start_bound_ns(current) + status.policy.healthy_deadline_ns
    return since_ns + stop_ns + start_ns


def _label(task: Task) -> str:
    return f"task {task.name} ({task.id[:12]})"
