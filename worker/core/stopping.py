"""Rules for stopping a task: its stop policy, and the drain period before the stop signal."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, Pairs, ServiceId, replace
from skep.domain.logs import LogOrigin
from skep.domain.members import drain_timeout_ns
from skep.domain.messages.session import ORPHANED, Assignment
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.principal import UNKNOWN_PRINCIPAL
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.stopping import StopPolicy, stop_policy, with_stop_policy
from skep.worker.engine.protocol import ExistingTask

# A netproxy takes 6 s to leave a manager that has gone silent, and then a second to catch up. If
# the managers are unreachable, a task must still stop within a reasonable time.
DRAIN_DEADLINE_S = 7.0
# Allows for in-flight requests and UDP replies, which are not tracked.
DRAIN_WINDOW_S = 0.2
# How often the connections of an idle task are checked again while it waits for the routers.
RECHECK_PERIOD_S = 1.0


def policy_of(assignment: Assignment) -> StopPolicy | None:
    """Return a task's stop policy, or None for an orphaned task.

    An orphaned task keeps the policy that it was prepared with.
    """
    if assignment.task.revision == ORPHANED:
        return None
    return stop_policy(assignment.spec.task.run)


def retained_volumes(assignment: Assignment | None, volumes: Pairs) -> tuple[str, ...]:
    """Return the names of the anonymous `volumes` to retain after a task is removed.

    If the task has no assignment, all of its volumes are retained.
    """
    names = tuple(name for _, name in volumes)
    if assignment is None or assignment.task.revision == ORPHANED:
        return names
    # A volume with an engine-generated name may also be mounted by that name.
    named = {mount.source for mount in assignment.spec.task.run.mounts}
    return tuple(name for name in names if assignment.task.retains_volumes or name in named)


def with_volumes_of(assignment: Assignment, latest: Assignment) -> Assignment:
    """Return a copy of `assignment` with the retained volumes from `latest`.

    Volume retention cannot be disabled once it is enabled.
    """
    if not latest.task.retains_volumes:
        return assignment
    task = replace(assignment.task, retains_volumes=True, volumes=latest.task.volumes)
    return replace(assignment, task=task)


def with_policy_of(assignment: Assignment, latest: Assignment) -> Assignment:
    """Return `assignment` with the stop policy of `latest`, unless that has no spec."""
    if latest.task.revision == ORPHANED:
        return assignment
    spec, policy = assignment.spec, stop_policy(latest.spec.task.run)
    run = with_stop_policy(spec.task.run, policy)
    spec = replace(spec, task=replace(spec.task, run=run))
    assignment = replace(
        assignment,
        is_routed=latest.is_routed,
        endpoint_task_id=latest.endpoint_task_id,
        stack_id=latest.stack_id or assignment.stack_id,
    )
    # The new hooks may have been written by a different user.
    return replace(
        assignment, spec=spec, principal=latest.principal, staggers_kills=latest.staggers_kills
    )


def has_deployer_hooks(assignment: Assignment) -> bool:
    """Return whether a task's volumes must be validated before a command prepares its stop.

    A deployer can change `pre_stop` hooks and the safe-to-stop check without creating a new task.
    Specs with admin-only mounts are exempt, because an admin has already approved them.
    """
    return not assignment.principal.is_admin and not any(
        map(find_unsafe_mount, assignment.spec.task.run.mounts)
    )


def drain_s(assignment: Assignment) -> float:
    """Return the drain timeout for in-flight requests, in seconds."""
    return drain_timeout_ns(assignment.spec) / SECOND_NS


def is_overdue(assignment: Assignment, signaled_at: float | None, now: float) -> bool:
    """Return whether a task's stop grace period has ended. Times are monotonic seconds."""
    grace_s = assignment.spec.task.run.stop_grace_ns / SECOND_NS
    return signaled_at is not None and now >= signaled_at + grace_s


def has_clients(assignment: Assignment, state: TaskState) -> bool:
    """Return whether a task may have clients, through published ports or networks."""
    is_reachable = (
        assignment.spec.ports or assignment.task.attachments or assignment.endpoint_task_id
    )
    return state is TaskState.RUNNING and bool(is_reachable) and assignment.task.origin is None


def is_routed(assignment: Assignment) -> bool:
    """Return whether ingress routers send requests to a task.

    A router cannot retry on a task that it does not know yet, so the task waits for all routers
    beyond `DRAIN_DEADLINE_S`, until its drain timeout.
    """
    return assignment.is_routed or bool(routing_of(assignment.spec).ports)


def assignment_of_orphan(orphan: ExistingTask) -> Assignment:
    """Build a synthetic assignment for removing an orphaned task.

    Its state is STARTING, so that a restarted agent also assumes that the task may have started.
    """
    service, _, slot = orphan.name.rpartition(".")
    task = Task(
        id=orphan.task_id,
        service_id=ServiceId(""),
        service_name=service or "unknown",
        revision=ORPHANED,
        slot=int(slot) if slot.isdecimal() else 0,
        desired_state=DesiredState.REMOVE,
        status=TaskStatus(state=TaskState.STARTING),
        owner_task_ids=orphan.owner_task_ids,
    )
    run = TaskSpec(run=RunSpec(), engine=orphan.engine)
    spec = ServiceSpec(name=task.service_name, task=run)
    return Assignment(
        task=task, spec=spec, principal=UNKNOWN_PRINCIPAL, orphan_origin=origin_of_orphan(orphan)
    )


def origin_of_orphan(orphan: ExistingTask) -> LogOrigin | None:
    """Return the origin of an orphan's log. Only its exit code shows whether it has failed."""
    origin, exit_ = orphan.log_origin, orphan.exit
    if origin is None or exit_ is None:
        return origin
    return replace(origin, has_failed=bool(exit_.exit_code), finished_at_ns=exit_.finished_at_ns)
