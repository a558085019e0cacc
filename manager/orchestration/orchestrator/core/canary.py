"""Runs two revisions side by side until a canary or blue-green release is promoted or aborted.

Every slot keeps its stable task, and some or all slots also have a canary task. The tasks are
divided into two **tracks**, and `reconcile` treats each track as a service without an update. A
task that fails, is drained or is lost is therefore replaced by one of its own revision.

After the decision, the ordinary update or rollback finds slots with tasks of both revisions, as in
the middle of a start-first update, and finishes the release.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.canary_tasks import count_canary_tasks
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.objects import Task
from skep.domain.rows.states import EXITS, TaskState
from skep.domain.spec.routing import is_on_ingress
from skep.domain.spec.service import UpdateOrder
from skep.domain.storage import is_single_replica, may_retain_anonymous_volumes
from skep.domain.tasktext import Text
from skep.explain.canary import BLUE_GREEN_GAP
from skep.explain.conditions import explain_status
from skep.manager.orchestration.orchestrator.core.desired_slots import DesiredSlots, desired_slots
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_done,
    is_given_up,
    is_running,
    slots_of,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.services.canary import as_failed, as_promoted


@dataclasses.dataclass(frozen=True)
class Track:
    """A set of tasks that is reconciled as one service, with its current and desired slots."""

    snapshot: Snapshot
    slots: Mapping[int, Slot]
    desired: DesiredSlots


def stop_retired(snapshot: Snapshot, plan: Plan) -> bool:
    """Stop the tasks of abandoned releases, and return whether there were any."""
    status = snapshot.service.update
    if status is None or not status.retired_revisions:
        return False
    for task in snapshot.tasks:
        if task.is_wanted and task.revision in status.retired_revisions:
            plan.decide().stop(task, "its release was abandoned")
    return bool(plan.decisions)


def split_tracks(snapshot: Snapshot, canary: CanaryStatus) -> tuple[Track, Track]:
    """Return the stable track and the canary track."""
    spec, status = snapshot.spec, snapshot.service.update
    assert status is not None, snapshot.service
    old = _restrict(
        snapshot,
        canary.stable_revision,
        (task for task in snapshot.tasks if task.revision != canary.revision),
    )
    # An earlier release may have tried the same revision.
    recent = (
        t for t in snapshot.tasks if not is_given_up(t) or t.created_at_ns >= status.started_at_ns
    )
    new = _restrict(snapshot, canary.revision, (t for t in recent if t.revision == canary.revision))
    old_slots = slots_of(old.tasks, canary.stable_revision)
    new_slots = slots_of(new.tasks, canary.revision)
    usual = desired_slots(old, old_slots)
    preferred = {*usual.retained, *usual.missing}

    def rank(number: int) -> tuple[bool, bool, bool, int]:
        # Scaling down must not take the canary's tasks from its clients.
        slot = new_slots.get(number)
        return slot is None, not (slot and slot.is_serving), number not in preferred, number

    numbers = sorted({*preferred, *new_slots}, key=rank)[: spec.replicas]
    count = count_canary_tasks(spec, spec.replicas, canary.step)
    if canary.phase is CanaryPhase.SWITCHED:
        count = spec.replicas
    return _build_track(old, old_slots, numbers), _build_track(new, new_slots, numbers[:count])


def _restrict(snapshot: Snapshot, revision: int, tasks: Iterable[Task]) -> Snapshot:
    spec = replace(
        snapshot.spec_of(revision) or snapshot.spec,
        replicas=snapshot.spec.replicas,
        update=replace(snapshot.spec.update, order=UpdateOrder.START_FIRST),
    )
    service = replace(snapshot.service, spec=spec, task_revision=revision, update=None)
    return dataclasses.replace(
        snapshot, service=service, tasks=tuple(tasks), base_task_revision=None
    )


def _build_track(snapshot: Snapshot, slots: Mapping[int, Slot], numbers: Sequence[int]) -> Track:
    retained = {number: slots[number] for number in sorted(numbers) if number in slots}
    desired = DesiredSlots(
        retained,
        {number: None for number in numbers if number not in slots},
        {number: f"scaled down to {len(numbers)}" for number in slots if number not in retained},
    )
    return Track(snapshot, slots, desired)


def advance_canary(snapshot: Snapshot, track: Track, plan: Plan) -> None:
    """Update the status of a release from its canary track, or report its failure."""
    status, canary = snapshot.service.update, snapshot.service.canary
    assert status is not None, snapshot.service
    assert canary is not None, snapshot.service
    if target := _find_single_writer_volume(snapshot):
        if canary.phase.is_undecided:
            verdict = (
                f"two revisions cannot run at once, because the anonymous volume {target} of a "
                "single replica is single-writer storage; use the 'rolling' strategy, or set "
                "'x-scratch-volumes: true' if its data is disposable"
            )
            plan.update = as_failed(status, verdict, snapshot.now_ns)
        else:
            plan.update = replace(status, canary=replace(canary, phase=CanaryPhase.PROMOTED))
        return
    if snapshot.service.holds:
        return
    if failure := _find_crash(track) or _find_overdue(track, canary, plan):
        task, problem = failure
        reason = f"task {task.name} ({task.id[:12]}) of the new revision " + problem
        status = replace(status, cause=task.status.cause, failed_slots=(task.slot,))
        plan.update = as_failed(status, reason, snapshot.now_ns)
    elif (new := _next_status(snapshot, canary, status.policy.monitor_ns, track, plan)) != canary:
        plan.update = replace(status, canary=new)


def _next_status(
    snapshot: Snapshot, canary: CanaryStatus, monitor_ns: int, track: Track, plan: Plan
) -> CanaryStatus:
    policy, now_ns = snapshot.spec.canary, snapshot.now_ns
    if canary.phase is CanaryPhase.SWITCHED:
        is_over = has_elapsed(snapshot, canary.since_ns, policy.keep_old_ns, plan)
        return replace(canary, phase=CanaryPhase.PROMOTED, since_ns=now_ns) if is_over else canary
    share = 0 if canary.is_withdrawn else policy.share_at(canary.step)
    if canary.phase is CanaryPhase.RUNNING and share != canary.share:
        canary = replace(canary, phase=CanaryPhase.STARTING, since_ns=now_ns)
    canary = replace(canary, share=min(share, canary.share))
    healthy_at_ns = find_healthy_at_ns(track)
    if healthy_at_ns is None:
        return canary
    if canary.phase is CanaryPhase.STARTING:
        return replace(canary, phase=CanaryPhase.RUNNING, share=share, since_ns=now_ns)
    is_automatic = policy.is_blue_green and policy.is_automatic and not canary.is_held
    if is_automatic and has_elapsed(snapshot, healthy_at_ns, monitor_ns, plan):
        if not policy.promotes_on_health:
            return replace(canary, is_held=True, verdict=f"no evidence: {BLUE_GREEN_GAP}")
        verdict = f"all tasks were healthy for {monitor_ns / SECOND_NS:g} s; only health was judged"
        return as_promoted(snapshot.service, verdict, now_ns)
    return canary


def find_healthy_at_ns(track: Track) -> int | None:
    """Return since when all slots of a track have been serving, or None if some are not."""
    tasks = [slot.representative for slot in track.desired.retained.values()]
    if track.desired.missing or not all(is_running(t) or is_done(track.snapshot, t) for t in tasks):
        return None
    return max((task.healthy_at_ns or 0 for task in tasks), default=0)


def is_starting_tasks(track: Track, since_ns: int = 0) -> bool:
    """Return whether a track is still scaling or starting tasks.

    Failing tasks do not count, and neither do those that were created before `since_ns`.
    """
    current = (slot.current for slot in track.desired.retained.values())
    return bool(track.desired.missing or track.desired.surplus) or any(
        task.is_wanted and not (task.status.is_up or task.status.error or task.attempt)
        for task in current
        if task.created_at_ns >= since_ns
    )


def has_elapsed(snapshot: Snapshot, since_ns: int, duration_ns: int, plan: Plan) -> bool:
    """Return whether a period has ended. If it has not, request a pass for when it does."""
    due_at_ns = snapshot.timeline.add(since_ns, duration_ns)
    if snapshot.now_ns < due_at_ns:
        plan.recheck(due_at_ns)
    return snapshot.now_ns >= due_at_ns


def _find_single_writer_volume(snapshot: Snapshot) -> str:
    """Return the path of an image's volume that the service must retain, or "".

    Admission cannot see a volume that only the new image declares, or a scale-down to one replica.
    """
    if snapshot.spec.update.order is not None:
        return ""
    for task in snapshot.tasks:
        volumes = task.volumes or task.status.volumes
        if volumes and task.is_wanted:
            may_retain = may_retain_anonymous_volumes(snapshot.spec_for(task))
            if task.retains_volumes or (may_retain and is_single_replica(snapshot.spec)):
                return volumes[0][0]
    return ""


def _find_crash(track: Track) -> tuple[Task, Text] | None:
    """Return a canary task that has exited or become unhealthy, unless its node is the cause."""
    for task in track.snapshot.tasks:
        status = task.status
        if not task.is_wanted or status.is_exit_unobserved or track.snapshot.loss_reason(task):
            continue
        detail = explain_status(status)
        if status.state in EXITS and not is_done(track.snapshot, task):
            return task, "failed: " + detail
        # Whatever its restart policy, a task that clients connect to is not expected to complete.
        if status.state is TaskState.COMPLETE and is_on_ingress(track.snapshot.spec):
            return task, "exited with code 0"
        if status.state is TaskState.RUNNING and not status.is_healthy:
            return task, "became unhealthy: " + detail
    return None


def _find_overdue(track: Track, canary: CanaryStatus, plan: Plan) -> tuple[Task, Text] | None:
    """Return a canary task that has missed the healthy deadline."""
    snapshot, slots = track.snapshot, track.desired.retained.values()
    limit_ns = snapshot.spec.update.healthy_deadline_ns
    # Scaling beyond the cluster's capacity is not the fault of a canary that is serving.
    is_serving = canary.phase is not CanaryPhase.STARTING and any(s.is_serving for s in slots)
    for task in (slot.current for slot in slots if not slot.is_serving):
        is_excused = (is_serving and task.node_id is None) or is_done(snapshot, task)
        is_replaced = snapshot.loss_reason(task) or (task.is_wanted and task.is_terminal)
        if is_excused or is_replaced or snapshot.is_delayed_by_node(task):
            continue
        # A task without a node may be waiting for one that runs the stable revision.
        nodes = [node for node in snapshot.nodes.values() if task.node_id in (None, node.id)]
        if any(node.find_outage(snapshot.spec.task.engine) for node in nodes):
            continue
        since_ns = max(
            task.created_at_ns if task.is_wanted else task.updated_at_ns,
            task.ready_changed_at_ns,
            canary.since_ns,
            snapshot.service.hold_ended_at_ns,
            *(node.unresponsive_until_ns for node in nodes),
        )
        if has_elapsed(snapshot, since_ns, snapshot.start_bound_ns(task) + limit_ns, plan):
            detail = explain_status(task.status)
            return (
                task,
                f"did not become healthy within {limit_ns / SECOND_NS:g} s (" + detail + ")",
            )
    return None
