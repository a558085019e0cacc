"""Stops the slots that an operation holds, and ends released holds in dependency order.

A held task is replaced like an evicted task, so its slot keeps its revision and restart count. The
scheduler leaves the successor pending until the hold is gone. Updates do not advance during a hold.
See `skep.manager.workloads.resources.core.holds` for how holds are placed.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.holds import ServiceHold
from skep.manager.orchestration.orchestrator.core.eviction import build_successor
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.slots import Slot, is_live
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot

# The tasks of other services do not trigger a pass, and this delay adds to the downtime.
RECHECK_NS = SECOND_NS // 5


def stop_held_slots(snapshot: Snapshot, slots: Mapping[int, Slot], plan: Plan) -> frozenset[int]:
    """Replace the placed tasks of held slots, and return the numbers of those slots.

    The slots of a node that is ahead are returned too, but keep their tasks.
    """
    stopped = {slot for hold in snapshot.service.holds if hold.node_id for slot in hold.slots}
    for hold in snapshot.service.holds:
        placed = [
            slot
            for number, slot in slots.items()
            if hold.covers(number)
            and number not in stopped
            and any(task.is_wanted and task.node_id and not task.is_terminal for task in slot.tasks)
        ]
        if placed and not hold.is_released and _is_due(snapshot, hold, plan):
            for slot in placed:
                _stop_slot(snapshot, slot, hold.reason, plan)
                stopped.add(slot.number)
    return frozenset(stopped)


def _stop_slot(snapshot: Snapshot, slot: Slot, reason: str, plan: Plan) -> None:
    wanted = [task for task in slot.tasks if task.is_wanted]
    # After a failed update, the task that serves is not the slot's latest task.
    old = next(filter(is_live, reversed(wanted)), wanted[-1])
    new = build_successor(snapshot, slot, attempt=old.attempt, stopped=old)
    decision = plan.decide()
    for task in wanted:
        decision.stop(task, reason)
    decision.create(replace(new, revision=old.revision), reason)


def end_released_holds(snapshot: Snapshot, plan: Plan) -> Plan:
    """Return a plan that removes the released holds that are due, or else `plan`."""
    holds = snapshot.service.holds
    remaining = tuple(
        hold for hold in holds if not (hold.is_released and _is_due(snapshot, hold, plan))
    )
    return plan if remaining == holds else Plan(holds=remaining)


def _is_due(snapshot: Snapshot, hold: ServiceHold, plan: Plan) -> bool:
    """Return whether it is the service's turn to stop or start. If not, request another pass."""
    due_ns = snapshot.timeline.add(hold.changed_at_ns, snapshot.spec.update.healthy_deadline_ns)
    is_overdue = snapshot.now_ns >= due_ns
    if is_overdue or not hold.is_ordered or not snapshot.hold_blocker(hold):
        return True
    plan.recheck(snapshot.now_ns + RECHECK_NS)
    return False
