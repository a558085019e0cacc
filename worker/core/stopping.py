"""How a task is stopped: its policy, and the time that its clients get before the stop signal."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, Pairs, ServiceId, replace
from skep.domain.messages.session import Assignment
from skep.domain.options.confinement import mounted_of_node
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.stopping import StopPolicy, stop_policy, with_stop_policy
from skep.worker.engine.protocol import ExistingTask

# The revision of a task without an assignment; managers count from 1.
ORPHANED = 0
# Netproxies apply a new version within a second, even after a reconnect. Without managers, a task
# must still stop within a time that people accept.
DRAIN_DEADLINE_S = 5.0
# For requests already sent to the task, and for its answers to datagrams, which are not tracked.
DRAIN_WINDOW_S = 0.2


def policy_of(assignment: Assignment) -> StopPolicy | None:
    """How to stop a task; None for an orphan, which its engine stops as it was prepared to be."""
    if assignment.task.revision == ORPHANED:
        return None
    return stop_policy(assignment.spec.task.run)


def retained_volumes(assignment: Assignment | None, volumes: Pairs) -> tuple[str, ...]:
    """The names of those anonymous `volumes` of a task that must outlive it. Without an assignment
    from managers that is unknown, so all of them do."""
    names = tuple(name for _, name in volumes)
    if assignment is None or assignment.task.revision == ORPHANED:
        return names
    # A volume with an engine-generated name may also be mounted by that name.
    named = {mount.source for mount in assignment.spec.task.run.mounts}
    return tuple(name for name in names if assignment.task.retains_volumes or name in named)


def with_volumes_of(assignment: Assignment, latest: Assignment) -> Assignment:
    """An assignment with the retained volumes of a newer one. Retention is never withdrawn."""
    if not latest.task.retains_volumes:
        return assignment
    task = replace(assignment.task, retains_volumes=True, volumes=latest.task.volumes)
    return replace(assignment, task=task)


def with_policy_of(assignment: Assignment, newest: Assignment) -> Assignment:
    """An assignment with the stop policy of a newer one."""
    spec, policy = assignment.spec, stop_policy(newest.spec.task.run)
    run = with_stop_policy(spec.task.run, policy)
    spec = replace(spec, task=replace(spec.task, run=run))
    # Its hooks may have another author.
    return replace(assignment, spec=spec, is_confined=newest.is_confined)


def has_confined_hooks(assignment: Assignment) -> bool:
    """Whether a task's volumes must be checked before its `pre_stop` hooks run, which a deployer
    can change without a new task. Mounts for admins in a spec show that an admin allowed it."""
    return assignment.is_confined and not any(map(mounted_of_node, assignment.spec.task.run.mounts))


def drain_s(assignment: Assignment) -> float:
    """How long a stop waits for requests under way."""
    return assignment.spec.task.run.drain_ns / SECOND_NS


def has_clients(assignment: Assignment, state: TaskState) -> bool:
    """Whether a task may have clients, by published ports or on networks."""
    is_reachable = assignment.spec.ports or assignment.task.attachments
    return state is TaskState.RUNNING and bool(is_reachable)


def assignment_of_orphan(orphan: ExistingTask) -> Assignment:
    """An assignment for a task that only its engine knows; it asks for the task's removal. It may
    have been started, also as far as the next agent will know."""
    service, _, slot = orphan.name.rpartition(".")
    task = Task(
        id=orphan.task_id,
        service_id=ServiceId(""),
        service_name=service or "unknown",
        revision=ORPHANED,
        slot=int(slot) if slot.isdecimal() else 0,
        desired_state=DesiredState.REMOVE,
        status=TaskStatus(state=TaskState.STARTING),
    )
    run = TaskSpec(run=RunSpec(), engine=orphan.engine)
    return Assignment(task=task, spec=ServiceSpec(name=task.service_name, task=run))
