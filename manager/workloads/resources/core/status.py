"""Computes the status of services.

This is the only place that decides a service's status. `skep.explain.state` formats it for display.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from skep.domain.base import NodeId, replace
from skep.domain.ingress import survives_drain
from skep.domain.members import find_leader
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.outages import AGENT, NETPROXY, OutageStage
from skep.domain.rows.problems import Cause, Phase, Problem, ProblemCode
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.jobs import JobStatus, Run, RunState
from skep.domain.spec.service import ServiceMode
from skep.domain.tasktext import Text
from skep.explain.checks import describe_budget_wait
from skep.explain.mass_loss import PACED
from skep.explain.outages import describe_outage
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.networks import vip_networks
from skep.manager.orchestration.orchestrator.core.canary import (
    Track,
    is_starting_tasks,
    split_tracks,
)
from skep.manager.orchestration.orchestrator.core.desired_slots import (
    desired_slots,
    revision_for_new_slots,
)
from skep.manager.orchestration.orchestrator.core.following import has_given_up
from skep.manager.orchestration.orchestrator.core.progress import (
    last_rejected_task,
)
from skep.manager.orchestration.orchestrator.core.slots import (
    Slot,
    is_done,
    is_given_up,
    is_live,
    is_running,
    is_up_to_date,
    slots_of,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot, read_snapshot
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks, first_failed_filter
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.place import unschedulable_problem
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.services.oneshots import is_repeating
from skep.manager.workloads.resources.core.killed import list_killed
from skep.manager.workloads.resources.core.readiness import (
    as_alone,
    list_not_listening,
    owner_problems,
    readiness_problems,
    route_problems,
    target_problems,
)

# Maximum number of distinct problems per service, and of slots listed per problem.
PROBLEMS_LIMIT = 5
SLOTS_LIMIT = 5

_UPDATES = {
    UpdateState.UPDATING: Phase.UPDATING,
    UpdateState.PAUSED: Phase.PAUSED,
    UpdateState.ROLLBACK_STARTED: Phase.ROLLING_BACK,
    UpdateState.ROLLBACK_PAUSED: Phase.ROLLBACK_PAUSED,
}
_RUNS = {
    RunState.RUNNING: Phase.RUNNING,
    RunState.COMPLETE: Phase.COMPLETED,
    RunState.FAILED: Phase.GAVE_UP,
}


def with_phase(view: ServiceView) -> ServiceView:
    """Return the view with its phase derived from its other fields."""
    return replace(view, phase=_phase(view))


def _phase(view: ServiceView) -> Phase:
    service, update = view.service, view.service.update
    if service.is_removing:
        return Phase.REMOVING
    if service.spec.mode.is_job:
        run = service.latest_run
        has_started = run is not None and not (run.is_active and run.is_waiting)
        return _RUNS.get(run.state, Phase.WAITING) if run and has_started else Phase.WAITING
    if update is not None and update.state in _UPDATES:
        return _UPDATES[update.state]
    if view.is_converged and service.is_rolled_back:
        return Phase.ROLLED_BACK
    if view.is_converged:
        return Phase.COMPLETED if view.completed and not view.running else Phase.CONVERGED
    # The service can still make progress while other slots are starting.
    is_stuck = view.running + view.given_up + view.completed >= view.desired
    return Phase.GAVE_UP if view.given_up and is_stuck else Phase.STARTING


def service_view(view: View, service: Service, *, alone: bool = False) -> ServiceView:
    """Compute a service's status from its tasks.

    With `alone`, the member of a group does not wait for its dependents or their ports.
    """
    if service.spec.mode.is_job:
        return _job_view(view, service, tuple(view.tasks_of_service(service.id)))
    snapshot = read_snapshot(view, service, now_ns=0)
    if alone:
        snapshot = dataclasses.replace(snapshot, tasks=tuple(map(as_alone, snapshot.tasks)))
    all_tasks = snapshot.tasks
    if service.is_stopped and not service.is_removing:
        return _stopped_view(snapshot)
    count, unavailable = _count_desired(snapshot)
    tasks = tuple(task for task in all_tasks if task.slot not in unavailable)
    # A slot has two tasks during a handover, but counts once.
    running_slots = {task.slot for task in all_tasks if is_running(task)}
    up_to_date = {task.id for task in tasks if is_up_to_date(snapshot, task)}
    has_leftovers = any(
        _is_reachable(snapshot, task) for task in tasks if task.id not in up_to_date
    )
    # Ignore failures in slots that are currently healthy.
    healthy_slots = {task.slot for task in tasks if task.id in up_to_date}
    tasks = tuple(task for task in tasks if task.slot not in healthy_slots or not is_given_up(task))
    latest = [
        candidate
        for candidate in _current_by_slot(tasks).values()
        if candidate.revision == service.task_revision
    ]
    done = {task.slot for task in latest if is_done(snapshot, task)}
    given_up = {task.slot for task in latest if has_given_up(snapshot, task)} - done
    missing_vips, update = _networks_without_vip(view, service), service.update
    outages = _outage_problems(snapshot, tasks, SLOTS_LIMIT)
    current = [task for task in tasks if task.id in up_to_date]
    silent = list_not_listening(service, current)
    dead_ports = route_problems(view, service) if silent and not alone else ()
    dead_ports += () if alone else target_problems(view, service, current)
    errors = (
        *((Problem(text=describe_budget_wait(service, tasks)),) if service.budget_wait else ()),
        *outages,
        *(
            (Problem(cause=Cause(code=ProblemCode.HELD), text=service.hold_reason()),)
            if service.holds and count
            else ()
        ),
        *_pacing_problems(tasks),
        *_problems(service, _without_held(service, tasks)),
        *_no_eligible_node_problems(view, snapshot, count),
        *missing_vips,
        *dead_ports,
        *readiness_problems(tasks, SLOTS_LIMIT),
        *(owner_problems(view, service, tasks, SLOTS_LIMIT) if snapshot.membership else ()),
    )
    problems = (
        *errors,
        *_unavailable_slot_problems(snapshot, unavailable.values()),
        *_oom_problems(tasks),
    )
    status = ServiceView(
        service=service,
        running=len(running_slots),
        desired=count + len(running_slots & unavailable.keys()),
        is_converged=(
            len(up_to_date) + len(done) == count
            and not has_leftovers
            and all(problem.cause.code is not ProblemCode.DEGRADED for problem in outages)
            and not (service.holds and up_to_date)
            and not service.is_removing
            and _has_allocated_ports(service)
            and not (missing_vips or dead_ports)
            and not (update is not None and (update.state.is_active or update.state.is_paused))
        ),
        problems=problems[:PROBLEMS_LIMIT],
        given_up=len(given_up) if service.queued_at_ns is None else 0,
        completed=len(done),
        leader_slot=leader.slot if (leader := find_leader(all_tasks)) else None,
        killed=list_killed(view, snapshot),
        is_repeating=is_repeating(service, all_tasks),
        not_listening=len(silent),
    )
    if service.canary is not None and service.canary.phase.is_undecided:
        status = _with_stable_track(status, *split_tracks(snapshot, service.canary))
    return with_phase(status)


def _with_stable_track(status: ServiceView, stable: Track, canary: Track) -> ServiceView:
    """Return the status during a canary or blue-green release, in which the old tasks matter."""
    tasks = _without_held(status.service, tuple(stable.snapshot.tasks))
    assert status.service.update is not None, status.service
    # A rollout that this release has interrupted may have left tasks that never start.
    since_ns = status.service.update.started_at_ns
    is_starting = is_starting_tasks(stable, since_ns) or is_starting_tasks(canary)
    problems = (*status.problems, *_problems(stable.snapshot.service, tasks))
    others = {task.revision for task in tasks if is_running(task)}
    others -= {stable.snapshot.service.task_revision, *status.service.update.retired_revisions}
    for number in sorted(others):
        text = f"some tasks are still on revision {number} until the promotion or rollback"
        problems += (Problem(text=text),)
    return replace(
        status,
        running=sum(any(map(is_running, slot.tasks)) for slot in stable.slots.values()),
        problems=problems[:PROBLEMS_LIMIT],
        is_awaiting_promotion=status.service.is_awaiting_promotion and not is_starting,
    )


def _without_held(service: Service, tasks: tuple[Task, ...]) -> tuple[Task, ...]:
    return tuple(t for t in tasks if not service.hold_reason(t.slot)) if service.holds else tasks


def _stopped_view(snapshot: Snapshot) -> ServiceView:
    """Compute the status of a stopped service, which converges when its tasks have exited."""
    is_converged = not any(_is_reachable(snapshot, task) for task in snapshot.tasks)
    return ServiceView(
        service=snapshot.service,
        running=len({task.slot for task in snapshot.tasks if is_running(task)}),
        desired=0,
        is_converged=is_converged,
        phase=Phase.CONVERGED if is_converged else Phase.STARTING,
    )


def _count_desired(snapshot: Snapshot) -> tuple[int, Mapping[int, Slot]]:
    """Return the number of slots that should be running, and the slots that are excluded.

    A global service's slot is excluded while its node cannot run it.
    """
    if snapshot.service.is_removing:
        return 0, {}
    if snapshot.spec.mode is ServiceMode.REPLICATED:
        return snapshot.spec.replicas, {}
    slots = slots_of(snapshot.tasks, snapshot.service.task_revision)
    desired = desired_slots(snapshot, slots)
    remaining = slots.keys() - desired.surplus.keys()
    is_served = any(is_up_to_date(snapshot, task) for task in snapshot.tasks)
    unavailable = {
        number: slots[number]
        for number in remaining
        if number not in desired.retained
        or _is_unavailable(snapshot, slots[number])
        or (is_served and last_rejected_task(slots[number]) is not None)
    }
    return desired.count - len(unavailable.keys() & desired.retained.keys()), unavailable


def _is_unavailable(snapshot: Snapshot, slot: Slot) -> bool:
    """Return whether a global service's slot cannot run on its node.

    This is the case if the node is lost, does not accept the task that the slot needs, or has no
    capacity for it while other nodes do.
    """
    current = slot.current
    if current.node_id is not None:
        return snapshot.loss_reason(current) is not None
    node = snapshot.nodes.get(current.pinned_node_id or NodeId(""))
    if node is None:
        return True  # A dependent keeps its slot on a removed node until its root's slot is gone.
    if not (node.is_responsive if survives_drain(snapshot.spec) else accepts_tasks(node)):
        return True
    details = {} if current.status.cause is None else dict(current.status.cause.details)
    # A node that has just become active again has not been evaluated yet.
    is_rejected = bool(current.status.error) and "ready" not in details
    return is_rejected and current.revision in snapshot.placed_revisions


def _unavailable_slot_problems(
    snapshot: Snapshot, unavailable: Iterable[Slot]
) -> tuple[Problem, ...]:
    """Explain why a global service is missing or outdated on some nodes."""
    return _group_errors_by_node(
        (
            snapshot.nodes.get(slot.current.pinned_node_id or NodeId("")),
            last_rejected_task(slot) or slot.current,
        )
        for slot in unavailable
        if slot.current.is_wanted
    )


def _group_errors_by_node(tasks: Iterable[tuple[Node | None, Task]]) -> tuple[Problem, ...]:
    """Return each distinct task error with the nodes it occurs on.

    Nodes that do not accept tasks are skipped.
    """
    causes: dict[Text, Cause] = {}
    names: dict[Text, list[str]] = {}
    for node, task in tasks:
        if task.status.error and node is not None and accepts_tasks(node):
            causes.setdefault(task.status.error, task.status.cause or Cause())
            names.setdefault(task.status.error, []).append(node.name)
    return tuple(
        Problem(cause=cause, nodes=tuple(names[error]), text=error)
        for error, cause in causes.items()
    )


def _is_reachable(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task is non-terminal, and is neither abandoned nor on a lost node."""
    node = None if task.node_id is None else snapshot.nodes.get(task.node_id)
    is_up = node is not None and node.state is not NodeState.DOWN
    is_awaited = not (task.is_terminal or snapshot.is_abandoned(task))
    return is_awaited and (is_up or task.node_id is None)


def _has_allocated_ports(service: Service) -> bool:
    """Return whether the allocator has assigned all ports of the current spec."""
    ports, requested = service.ports, service.spec.ports
    return (
        ports is not None
        and len(ports) == len(requested)
        and all(
            allocated.published is not None
            and allocated == replace(desired, published=desired.published or allocated.published)
            for allocated, desired in zip(ports, requested, strict=True)
        )
    )


def _networks_without_vip(view: View, service: Service) -> tuple[Problem, ...]:
    """Return a problem for each network on which the service has no virtual IP."""
    allocated = {(vip.network_id, address) for vip in service.vips for address in ("", vip.address)}
    fixed = {use.network: use.address for use in service.spec.task.networks}
    networks = vip_networks(view, service)
    missing = [row for row in networks if (row.id, fixed[row.name]) not in allocated]
    return tuple(
        Problem(cause=Cause(code=ProblemCode.NO_ADDRESS, details=(("network", row.name),)))
        for row in missing
    )


def _no_eligible_node_problems(view: View, snapshot: Snapshot, count: int) -> tuple[Problem, ...]:
    """Explain why no node is eligible to run a global service."""
    service = snapshot.service
    has_tasks = count > 0 or any(task.is_wanted for task in snapshot.tasks)
    if service.spec.mode is not ServiceMode.GLOBAL or service.is_removing or has_tasks:
        return ()
    requirements = RequirementsReader(view).read(
        snapshot.new_task(0, revision_for_new_slots(snapshot))
    )
    loads = loads_by_node(snapshot.nodes)
    # A node that has recovered can accept a task as soon as its old task has terminated.
    if requirements is None or any(
        first_failed_filter(load, requirements) is None for load in loads.values()
    ):
        return ()
    return (unschedulable_problem(requirements, loads),)


def _pacing_problems(tasks: Iterable[Task]) -> tuple[Problem, ...]:
    """Return a problem if lost tasks are waiting for their turn to be replaced."""
    paced = sorted((task for task in tasks if task.awaits_pacing), key=lambda task: task.slot)
    slots = tuple(task.name for task in paced[:SLOTS_LIMIT])
    return (Problem(slots=slots, text=PACED),) if paced else ()


def _oom_problems(tasks: Iterable[Task]) -> tuple[Problem, ...]:
    """Return a problem for each running task in which processes were OOM-killed."""
    return tuple(
        Problem(
            cause=Cause(
                code=ProblemCode.PROCESSES_KILLED,
                details=(("processes", str(task.status.memory_kills)),),
            ),
            slots=(task.name,),
        )
        for task in tasks
        if task.status.memory_killed_at_ns and is_live(task)
    )


def _problems(service: Service, tasks: tuple[Task, ...]) -> tuple[Problem, ...]:
    """Return the latest error of each unhealthy slot.

    Errors from earlier specs are ignored, as are errors of slots that are running again and are not
    in a restart loop.
    """
    current = [task for task in tasks if task.revision == service.task_revision]
    unhealthy = {
        slot: task
        for slot, task in _current_by_slot(current).items()
        if task.steady_after_ns or not (is_live(task) and task.status.state is TaskState.RUNNING)
    }
    failed = _current_by_slot(
        task
        for task in current
        if task.slot in unhealthy
        and task.is_terminal
        and _replacement_reason(task, unhealthy[task.slot])
    )
    return _group_errors_by_slot(
        (task, task if task.status.error else failed.get(slot))
        for slot, task in sorted(unhealthy.items())
    )


def _replacement_reason(failed: Task | None, replacement: Task) -> Text:
    """Return the error of a replaced task, or "" if there is none.

    A restart loop is reported even without an error: the process may always exit with code 0, or
    the failed task may have been deleted.
    """
    if failed is None:
        return "its tasks keep exiting" if replacement.steady_after_ns else ""
    if replacement.steady_after_ns and failed.status.state is TaskState.COMPLETE:
        return f"exited unexpectedly (exit code {failed.status.exit_code or 0})"
    return failed.status.error


def _group_errors_by_slot(pairs: Iterable[tuple[Task, Task | None]]) -> tuple[Problem, ...]:
    """Return each distinct error with the first few slots that it affects.

    Each pair is a slot's current task and the task that holds its error.
    """
    causes: dict[Text, Cause] = {}
    tasks: dict[Text, list[Task]] = {}
    for task, failed in pairs:
        if error := _replacement_reason(failed, task):
            causes.setdefault(error, (failed and failed.status.cause) or Cause())
            tasks.setdefault(error, []).append(task)
    return tuple(
        Problem(
            cause=cause,
            slots=tuple(task.name for task in tasks[text][:SLOTS_LIMIT]),
            text=text,
            restarts=max(map(_restarts, tasks[text])),
        )
        for text, cause in causes.items()
    )


def _restarts(task: Task) -> int:
    """Return how many predecessors of a task failed, or 0 if it is not in a restart loop."""
    return task.attempt if task.steady_after_ns or task.run else 0


def _current_by_slot(tasks: Iterable[Task]) -> dict[int, Task]:
    """Return the latest task of each slot, ignoring tasks that are marked for removal.

    If the latest task was abandoned because an older task's node recovered, and both have the same
    revision, return the older task instead.
    """
    remaining = [task for task in tasks if task.desired_state is not DesiredState.REMOVE]
    latest = _latest_by_slot(remaining)
    if all(task.is_wanted for task in latest.values()):
        return latest
    unwanted = {slot: task.revision for slot, task in latest.items() if not task.is_wanted}
    return latest | _latest_by_slot(
        task for task in remaining if task.is_wanted and unwanted.get(task.slot) == task.revision
    )


def _latest_by_slot(tasks: Iterable[Task]) -> dict[int, Task]:
    latest: dict[int, Task] = {}
    for task in tasks:
        previous = latest.get(task.slot)
        if previous is None or (previous.created_at_ns, previous.id) < (
            task.created_at_ns,
            task.id,
        ):
            latest[task.slot] = task
    return latest


# --------------------------------------------------------------------------------------- jobs


def _job_view(view: View, service: Service, tasks: tuple[Task, ...]) -> ServiceView:
    """Compute a job's status from its latest run.

    A scheduled job is converged once its next run is planned, regardless of how its runs ended. A
    global job does not wait for nodes without capacity once it has completed on the other nodes.
    """
    job = service.job or JobStatus()
    run = service.latest_run
    active = {run.number for run in job.active}
    completed, given_up = _counts(run, tasks)
    is_finished = run is not None and run.completed == run.desired and not run.is_active
    if run is None and job.runs:
        # A rollback has restored a spec without a run.
        is_finished = True
    if service.spec.schedule is not None:
        is_idle = job.is_paused or service.is_stopped or not service.spec.is_scheduled
        is_finished = is_idle or job.next_at_ns is not None
    waiting = _waiting_for_capacity(run, tasks)
    missing = _group_errors_by_node(
        (view.get(Node, task.pinned_node_id or ""), task) for task in waiting
    )
    waiting_ids = {task.id for task in waiting}
    tasks = tuple(task for task in tasks if task.id not in waiting_ids)
    problems = (*_pacing_problems(tasks), *_job_problems(run, tasks), *missing)
    status = ServiceView(
        service=service,
        running=len({task.run_slot for task in tasks if task.run in active and is_running(task)}),
        desired=0 if service.is_removing else _desired(service, run, completed),
        is_converged=not service.is_removing and (is_finished or bool(waiting)),
        problems=(*problems, *_oom_problems(tasks))[:PROBLEMS_LIMIT],
        completed=completed,
        given_up=given_up,
    )
    return with_phase(status)


def _waiting_for_capacity(run: Run | None, tasks: tuple[Task, ...]) -> list[Task]:
    """Return a run's tasks that are waiting for capacity, if all others have completed."""
    if run is None or not run.is_active:
        return []
    live = [task for task in tasks if task.run == run.number and task.is_wanted]
    remaining = [task for task in live if task.status.state is not TaskState.COMPLETE]
    is_stuck = all(
        task.pinned_node_id is not None and task.node_id is None and task.status.error
        for task in remaining
    )
    return remaining if is_stuck and len(remaining) < len(live) else []


def _counts(run: Run | None, tasks: tuple[Task, ...]) -> tuple[int, int]:
    """Return how many slots of a run have completed, and how many have failed permanently."""
    if run is None:
        return 0, 0
    if not run.is_active:
        return run.completed, run.desired - run.completed
    run_tasks = [task for task in tasks if task.run == run.number]
    done = {task.slot for task in run_tasks if task.status.state is TaskState.COMPLETE}
    live = {task.slot for task in run_tasks if task.is_wanted}
    return len(done), len({task.slot for task in run_tasks} - done - live)


def _desired(service: Service, run: Run | None, completed: int) -> int:
    """Return a job's desired task count, as Docker reports it.

    This is the maximum concurrency for a replicated job, and the number of incomplete tasks for a
    global job.
    """
    if service.spec.mode is ServiceMode.REPLICATED_JOB:
        return min(service.spec.max_concurrent or service.spec.replicas, service.spec.replicas)
    return run.desired - completed if run is not None and run.is_active else 0


def _job_problems(run: Run | None, tasks: tuple[Task, ...]) -> tuple[Problem, ...]:
    """Return why a run is waiting or has failed, or the latest error of each incomplete slot."""
    if run is None:
        return ()
    if run.message:
        return (Problem(text=f"run {run.number}: " + run.message),)
    run_tasks = sorted(
        (t for t in tasks if t.run == run.number), key=lambda t: (t.created_at_ns, t.id)
    )
    latest = {task.slot: task for task in run_tasks}
    failed = {task.slot: task for task in run_tasks if task.is_terminal and task.status.error}
    return _group_errors_by_slot(
        (task, task if task.status.error else failed.get(slot))
        for slot, task in latest.items()
        if task.status.state is not TaskState.COMPLETE
    )


def _outage_problems(
    snapshot: Snapshot, tasks: Iterable[Task], slots_limit: int
) -> tuple[Problem, ...]:
    """Return each distinct DEGRADED or ENGINE_UNAVAILABLE problem, with its first few slots."""
    names: dict[tuple[ProblemCode, Text], list[str]] = {}
    for task in tasks:
        node = snapshot.nodes.get(task.node_id or NodeId(""))
        if node is None or not (
            node.outages or node.is_unresponsive or task.status.is_health_unknown
        ):
            continue
        if task.is_terminal or not task.is_wanted or snapshot.loss_reason(task) is not None:
            continue
        if text := _describe_doubt(snapshot, task, node):
            names.setdefault((ProblemCode.DEGRADED, text), []).append(task.name)
        elif text := _describe_engine(snapshot, task, node):
            names.setdefault((ProblemCode.ENGINE_UNAVAILABLE, text), []).append(task.name)
    return tuple(
        Problem(cause=Cause(code=code), slots=tuple(sorted(slots)[:slots_limit]), text=text)
        for (code, text), slots in names.items()
    )


def _describe_doubt(snapshot: Snapshot, task: Task, node: Node) -> Text:
    """Return why a running task's last status does not show that it serves, or ""."""
    if task.status.state is not TaskState.RUNNING:
        return ""
    if node.is_unresponsive and not node.is_rebooting:
        return f"health unknown: node {node.name} is unresponsive"
    if task.status.is_health_unknown:
        reason = _describe_engine(snapshot, task, node)
        if outage := node.find_outage(AGENT):
            reason = describe_outage(outage, node.name)
        fallback = f"node {node.name} has not reported the task's status"
        return "health unknown: " + (reason or task.status.check_error or fallback)
    outage = node.find_outage(NETPROXY)
    if outage is not None and (task.attachments or snapshot.spec.ports):
        return f"may be unreachable: {describe_outage(outage, node.name)}"
    return ""


def _describe_engine(snapshot: Snapshot, task: Task, node: Node) -> str:
    """Return how an unavailable engine affects a task, or "" if it does not yet."""
    outage = snapshot.find_engine_outage(task)
    if outage is None:
        return ""
    text = describe_outage(outage, node.name)
    if outage.stage is not OutageStage.LASTING:
        is_affected = task.status.is_health_unknown or not task.status.is_up
        return text if is_affected else ""
    if snapshot.eviction_reason(task) is not None:
        return text
    if task.pinned_node_id is not None:
        return f"{text}, and the task of a global service cannot move"
    if snapshot.is_pinned(task):
        return f"{text}, and the task cannot move because its data is on that node"
    return f"{text}, and the task is not moved because it would have to stop first"
