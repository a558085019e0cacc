"""Limits the disruption that one member of a group causes for the others.

Stopping a task also stops its dependents, and keeps its owners from serving. The rollouts of all
members therefore share their parallelism, and a stop is subject to every affected member's budget.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence

from skep.domain.rows.objects import Service, Task
from skep.manager.orchestration.orchestrator.core import disruptions
from skep.manager.orchestration.orchestrator.core.availability import is_available
from skep.manager.orchestration.orchestrator.core.following import split_instances
from skep.manager.orchestration.orchestrator.core.membership import Membership
from skep.manager.orchestration.orchestrator.core.plan import Decision, Plan
from skep.manager.orchestration.orchestrator.core.progress import slot_update
from skep.manager.orchestration.orchestrator.core.slots import Slot, slots_of
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot

Stop = tuple[Decision, Task]


def find_busy_slots(snapshot: Snapshot, membership: Membership) -> frozenset[int] | None:
    """Return the slots that count toward a rollout's parallelism because of other members.

    Return None if the rollout must wait, whatever its parallelism. A dependent yields to the
    rollout of an owner, which also updates the dependent, and to the paced replacement of lost
    instances. A service that is joining another owner yields to no rollout, because only its own
    rollout stops its old tasks. The owner may be getting a fix, which would wait for that.
    """
    update = snapshot.service.update
    roots = (item.root for instances in membership.instances.values() for item in instances)
    is_paced = not (update and update.ignores_budget) and any(t.awaits_pacing for t in roots)
    if not is_paced and any(map(membership.has_other_owner, snapshot.tasks)):
        return frozenset()
    if is_paced or any(map(_is_updating, membership.upstream)):
        return None
    updating = map(snapshot.read_member, filter(_is_updating, membership.others.values()))
    return frozenset(number for member in updating for number in _list_busy(member))


def _is_updating(service: Service) -> bool:
    is_active = service.update is not None and service.update.state.is_active
    return is_active and not (service.is_stopped or service.is_removing)


def _list_busy(member: Snapshot) -> Iterator[int]:
    status, membership = member.service.update, member.membership
    assert status is not None, member.service.name
    if membership is not None and membership.owner_name:
        track = split_instances(member, membership)[0]
        member, slots = track.snapshot, track.slots
    else:
        slots = slots_of(member.tasks, member.service.task_revision)
    for slot in slots.values():
        # A slot that waits for its owner must not delay the update that may repair the owner.
        if slot_update(member, slot, status).is_busy and not member.awaits_owner(slot.current):
            yield slot.number


def enforce_member_budgets(
    snapshot: Snapshot, membership: Membership, slots: Container[int], plan: Plan
) -> list[Task]:
    """Drop the decisions in `slots` that another member's budget or safe-to-stop check forbids.

    Return a task that each dropped decision would have stopped.
    """
    blocked: list[Task] = []
    for service in (*membership.upstream, *membership.downstream):
        if not (stops := _find_voluntary_stops(snapshot, slots, plan)):
            break
        member = snapshot.read_member(service)
        if member.budget() is None:
            continue
        is_owner = service in membership.upstream
        check = _check_owner if is_owner else _check_dependent
        dropped, wait = check(snapshot, member, stops, plan)
        plan.depends_on_budget = True
        if dropped:
            ids = {id(decision) for decision, _ in dropped}
            plan.decisions = [decision for decision in plan.decisions if id(decision) not in ids]
            disruptions.record_wait(snapshot, plan, dropped[0][1], wait)
            blocked += (task for _, task in dropped)
    return blocked


def find_member_blocked_slots(snapshot: Snapshot, slots: Iterable[Slot]) -> frozenset[int]:
    """Return the slots whose predecessors may not stop yet because of another member."""
    if snapshot.membership is None:
        return frozenset()
    trial, numbers = Plan(), set()
    for slot in slots:
        numbers.add(slot.number)
        decision = trial.decide()
        for old in slot.predecessors:
            decision.stop(old, "")
    blocked = enforce_member_budgets(snapshot, snapshot.membership, numbers, trial)
    return frozenset(task.slot for task in blocked)


def _find_voluntary_stops(snapshot: Snapshot, slots: Container[int], plan: Plan) -> list[Stop]:
    if not any(decision.updated for decision in plan.decisions):
        return []
    running = {
        task.id: task
        for task in snapshot.tasks
        if task.is_wanted and task.status.is_up and task.slot in slots
        if snapshot.loss_reason(task) is None
    }
    return [
        (decision, running[new.id])
        for decision in plan.decisions
        for new in decision.updated.values()
        if new.id in running and not new.is_wanted and not disruptions.is_exempt(snapshot, new)
    ]


def _check_dependent(
    snapshot: Snapshot, member: Snapshot, stops: Sequence[Stop], plan: Plan
) -> tuple[list[Stop], disruptions.Wait]:
    """Submit the stops to a dependent's budget as if they were its own."""
    implied = Plan()
    for _, owner in stops:
        decision = implied.decide()
        for _, task in filter(lambda pair: pair[0] is member, snapshot.list_dependents(owner)):
            if task.is_wanted:
                decision.stop(task, "")
    submitted = list(implied.decisions)
    _, wait = disruptions.drop_forbidden(member, implied)
    allowed, ids = set(map(id, implied.decisions)), set(map(id, submitted))
    # The remaining decisions request safe-to-stop checks.
    plan.decisions += [decision for decision in implied.decisions if id(decision) not in ids]
    pairs = zip(stops, submitted, strict=True)
    return [stop for stop, decision in pairs if id(decision) not in allowed], wait


def _check_owner(
    snapshot: Snapshot, member: Snapshot, stops: Sequence[Stop], plan: Plan
) -> tuple[list[Stop], disruptions.Wait]:
    """Count the stops against an owner's budget. The owner keeps running, so it needs no check."""
    assert snapshot.membership is not None, snapshot.service.name
    ledger, wait = disruptions.Ledger(member), disruptions.Wait()
    dropped: list[Stop] = []
    for decision, task in stops:
        serving = [
            other
            for other in snapshot.tasks_in_slot(task.slot)
            if other.owner_task_ids == task.owner_task_ids and is_available(snapshot, other)
        ]
        owners = snapshot.membership.list_owners(task) if serving == [task] else []
        owners = [owner for owner in owners if owner.service_id == member.service.id]
        if owners and ledger.allows(owners):
            ledger.charge(owners)
        elif owners:
            wait = wait if dropped else disruptions.Wait(*ledger.explain(owners[0]))
            dropped.append((decision, task))
    return dropped, wait
