"""Services for reads: how each is, which is worked out here alone. `skep.explain.state` has the
words."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Cause, Phase, Problem, ProblemCode
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.jobs import JobStatus, Run, RunState
from skep.domain.spec.service import ServiceMode
from skep.manager.allocator.core.networks import vip_networks
from skep.manager.orchestrator.core.desired_slots import desired_slots, revision_for_new_slots
from skep.manager.orchestrator.core.progress import is_placed_elsewhere, refusal
from skep.manager.orchestrator.core.slots import (
    Slot,
    is_done,
    is_given_up,
    is_right,
    is_running,
    slots_of,
)
from skep.manager.orchestrator.core.snapshot import Snapshot, read_snapshot
from skep.manager.scheduler.core.filters import first_refusal, loads_by_node, takes_tasks
from skep.manager.scheduler.core.place import why_unplaceable
from skep.manager.scheduler.core.requirements import Demands
from skep.manager.store.core.tables import View

# Different problems of one service that are worth showing, and slots to name for each.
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
    """The view with the phase that follows from the rest of it."""
    return replace(view, phase=_phase(view))


def _phase(view: ServiceView) -> Phase:
    service, update = view.service, view.service.update
    if service.is_removing:
        return Phase.REMOVING
    if service.spec.mode.is_job:
        run = service.newest_run
        has_begun = run is not None and not (run.is_active and run.is_waiting)
        return _RUNS.get(run.state, Phase.WAITING) if run and has_begun else Phase.WAITING
    if update is not None and update.state in _UPDATES:
        return _UPDATES[update.state]
    if view.is_converged and service.is_rolled_back:
        return Phase.ROLLED_BACK
    if view.is_converged:
        return Phase.COMPLETED if view.completed and not view.running else Phase.CONVERGED
    # While other slots still start, the service may yet get further.
    is_stuck = view.running + view.given_up + view.completed >= view.desired
    return Phase.GAVE_UP if view.given_up and is_stuck else Phase.STARTING


def service_view(view: View, service: Service) -> ServiceView:
    """A service and how far its tasks are."""
    every = tuple(view.tasks_of_service(service.id))
    if service.spec.mode.is_job:
        return _job_view(view, service, every)
    snapshot = read_snapshot(view, service, now_ns=0)
    count, away = _aim(snapshot)
    tasks = tuple(task for task in every if task.slot not in away)
    # A slot that is handing over has two tasks, but counts once.
    up = {task.slot for task in every if is_running(task)}
    right = {task.id for task in tasks if is_right(snapshot, task)}
    has_leftovers = any(_is_reachable(snapshot, task) for task in tasks if task.id not in right)
    # What failed in a slot that is well again, or still is, is no problem.
    well = {task.slot for task in tasks if task.id in right}
    tasks = tuple(task for task in tasks if task.slot not in well or not is_given_up(task))
    newest = [each for each in _newest(tasks).values() if each.revision == service.task_revision]
    done = {task.slot for task in newest if is_done(snapshot, task)}
    vipless, update = _networks_without_vip(view, service), service.update
    sick = (*_problems(service, tasks), *_nowhere(view, snapshot, count), *vipless)
    problems = (*sick, *_not_yet_there(snapshot, away.values()), *_killed(tasks))
    found = ServiceView(
        service=service,
        running=len(up),
        desired=count + len(up & away.keys()),
        is_converged=(
            len(right) + len(done) == count
            and not has_leftovers
            and not service.is_removing
            and _has_its_ports(service)
            and not vipless
            and not (update is not None and (update.state.is_active or update.state.is_paused))
        ),
        problems=problems[:PROBLEMS_LIMIT],
        given_up=len({task.slot for task in newest if is_given_up(task)} - done),
        completed=len(done),
    )
    return with_phase(found)


def _aim(snapshot: Snapshot) -> tuple[int, Mapping[int, Slot]]:
    """How many slots are to run now, and those that don't count: slots of a global service whose
    nodes can't run them at present."""
    if snapshot.service.is_removing:
        return 0, {}
    if snapshot.spec.mode is ServiceMode.REPLICATED:
        return snapshot.spec.replicas, {}
    slots = slots_of(snapshot.tasks, snapshot.service.task_revision)
    desired = desired_slots(snapshot, slots)
    lasting = slots.keys() - desired.surplus.keys()
    is_served = any(is_right(snapshot, task) for task in snapshot.tasks)
    away = {
        number: slots[number]
        for number in lasting
        if number not in desired.kept
        or _is_away(snapshot, slots[number])
        or (is_served and refusal(slots[number]) is not None)
    }
    return desired.count - len(away.keys() & desired.kept.keys()), away


def _is_away(snapshot: Snapshot, slot: Slot) -> bool:
    """Whether the only node of a slot is lost, or takes no new task although the slot needs one, or
    has no room for it while others do."""
    current = slot.current
    if current.node_id is not None:
        return snapshot.loss_reason(current) is not None
    if not takes_tasks(snapshot.nodes[current.pinned_node_id or NodeId("")]):
        return True
    refusals = {} if current.status.cause is None else dict(current.status.cause.facts)
    # A node that is active again has yet to be looked at.
    is_refused = bool(current.status.error) and "ready" not in refusals
    return is_refused and is_placed_elsewhere(snapshot, current)


def _not_yet_there(snapshot: Snapshot, away: Iterable[Slot]) -> tuple[Problem, ...]:
    """Why nodes have yet to get a global service, or its release, that others have."""
    return _on_nodes(
        (
            snapshot.nodes.get(slot.current.pinned_node_id or NodeId("")),
            refusal(slot) or slot.current,
        )
        for slot in away
        if slot.current.is_wanted
    )


def _on_nodes(found: Iterable[tuple[Node | None, Task]]) -> tuple[Problem, ...]:
    """Different errors of tasks, each with the nodes that have it; without those that take no tasks
    at all."""
    causes: dict[str, Cause] = {}
    names: dict[str, list[str]] = {}
    for node, task in found:
        if task.status.error and node is not None and takes_tasks(node):
            causes.setdefault(task.status.error, task.status.cause or Cause())
            names.setdefault(task.status.error, []).append(node.name)
    return tuple(
        Problem(cause=cause, nodes=tuple(names[error]), text=error)
        for error, cause in causes.items()
    )


def _is_reachable(snapshot: Snapshot, task: Task) -> bool:
    """Whether a task has yet to end, on a node that can report it or none."""
    node = None if task.node_id is None else snapshot.nodes.get(task.node_id)
    is_up = node is not None and node.state is not NodeState.DOWN
    return not task.is_terminal and (is_up or task.node_id is None)


def _has_its_ports(service: Service) -> bool:
    """Whether the allocator has filled in the ports of the present spec."""
    ports, asked = service.ports, service.spec.ports
    return (
        ports is not None
        and len(ports) == len(asked)
        and all(
            given.published is not None
            and given == replace(wanted, published=wanted.published or given.published)
            for given, wanted in zip(ports, asked, strict=True)
        )
    )


def _networks_without_vip(view: View, service: Service) -> tuple[Problem, ...]:
    """Networks on which the service lacks its virtual address, as problems."""
    has = {vip.network_id for vip in service.vips}
    lacking = [network for network in vip_networks(view, service) if network.id not in has]
    return tuple(
        Problem(cause=Cause(code=ProblemCode.NO_ADDRESS, facts=(("network", row.name),)))
        for row in lacking
    )


def _nowhere(view: View, snapshot: Snapshot, count: int) -> tuple[Problem, ...]:
    """Why no node has a task of a global service, nor is to get one."""
    service = snapshot.service
    is_somewhere = count > 0 or any(task.is_wanted for task in snapshot.tasks)
    if service.spec.mode is not ServiceMode.GLOBAL or service.is_removing or is_somewhere:
        return ()
    demand = Demands(view).of(snapshot.new_task(0, revision_for_new_slots(snapshot)))
    loads = loads_by_node(snapshot.nodes)
    # A node that is back may take one again as soon as its old task has ended.
    if demand is None or any(first_refusal(load, demand) is None for load in loads.values()):
        return ()
    return (why_unplaceable(demand, loads),)


def _killed(tasks: Iterable[Task]) -> tuple[Problem, ...]:
    """Running tasks of which the kernel has killed processes for memory."""
    return tuple(
        Problem(
            cause=Cause(
                code=ProblemCode.PROCESSES_KILLED,
                facts=(("processes", str(task.status.memory_kills)),),
            ),
            slots=(task.name,),
        )
        for task in tasks
        if task.status.memory_killed_ns and is_running(task)
    )


def _problems(service: Service, tasks: tuple[Task, ...]) -> tuple[Problem, ...]:
    """The newest error of each slot that isn't well. Errors under an earlier spec don't count, nor
    those of a slot that runs again, unless it fails again and again."""
    present = [task for task in tasks if task.revision == service.task_revision]
    sick = {
        slot: task
        for slot, task in _newest(present).items()
        if task.steady_after_ns or not is_running(task)
    }
    failed = _newest(
        task
        for task in present
        if task.slot in sick and task.is_terminal and _why_replaced(task, sick[task.slot])
    )
    return _errors(
        (task, task if task.status.error else failed.get(slot))
        for slot, task in sorted(sick.items())
    )


def _why_replaced(failed: Task | None, by: Task) -> str:
    """The error of an ended task; "" without one. A restart loop needs none: its program may always
    end with 0. Nor may it be known any more."""
    if failed is None:
        return "its tasks end again and again" if by.steady_after_ns else ""
    if by.steady_after_ns and failed.status.state is TaskState.COMPLETE:
        return f"ended by itself (exit code {failed.status.exit_code or 0})"
    return failed.status.error


def _errors(found: Iterable[tuple[Task, Task | None]]) -> tuple[Problem, ...]:
    """Different errors, each with the first slots that it concerns. The second task of each pair
    has the error of the first."""
    causes: dict[str, Cause] = {}
    tasks: dict[str, list[Task]] = {}
    for task, failed in found:
        if error := _why_replaced(failed, task):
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
    """How often the tasks before it failed; 0 for a service without a restart loop."""
    return task.attempt if task.steady_after_ns or task.run else 0


def _newest(tasks: Iterable[Task]) -> dict[int, Task]:
    """The newest task of each slot, except those that are to be removed. Where it was given up in
    favour of an older one of the same revision, whose node is back, it is the older one."""
    lasting = [task for task in tasks if task.desired_state is not DesiredState.REMOVE]
    newest = _last(lasting)
    if all(task.is_wanted for task in newest.values()):
        return newest
    unwanted = {slot: task.revision for slot, task in newest.items() if not task.is_wanted}
    return newest | _last(
        task for task in lasting if task.is_wanted and unwanted.get(task.slot) == task.revision
    )


def _last(tasks: Iterable[Task]) -> dict[int, Task]:
    found: dict[int, Task] = {}
    for task in tasks:
        known = found.get(task.slot)
        if known is None or (known.created_ns, known.id) < (task.created_ns, task.id):
            found[task.slot] = task
    return found


# --------------------------------------------------------------------------------------- jobs


def _job_view(view: View, service: Service, tasks: tuple[Task, ...]) -> ServiceView:
    """A job, by its newest run. A scheduled one is converged once its next run is planned, whatever
    became of its runs. A global one doesn't wait for nodes that have no room, if others had."""
    job = service.job or JobStatus()
    run = service.newest_run
    active = {run.number for run in job.active}
    completed, given_up = _counts(run, tasks)
    is_over = run is not None and run.completed == run.wanted and not run.is_active
    if run is None and job.runs:
        # A rollback has restored a spec without a run.
        is_over = True
    if service.spec.schedule is not None:
        is_over = job.is_paused or job.next_ns is not None
    waiting = _without_room(run, tasks)
    missing = _on_nodes((view.get(Node, task.pinned_node_id or ""), task) for task in waiting)
    without = {task.id for task in waiting}
    tasks = tuple(task for task in tasks if task.id not in without)
    found = ServiceView(
        service=service,
        running=len({task.run_slot for task in tasks if task.run in active and is_running(task)}),
        desired=0 if service.is_removing else _desired(service, run, completed),
        is_converged=not service.is_removing and (is_over or bool(waiting)),
        problems=(*_job_problems(run, tasks), *missing, *_killed(tasks))[:PROBLEMS_LIMIT],
        completed=completed,
        given_up=given_up,
    )
    return with_phase(found)


def _without_room(run: Run | None, tasks: tuple[Task, ...]) -> list[Task]:
    """The tasks that wait for room on their only node, once all others of a run have completed."""
    if run is None or not run.is_active:
        return []
    live = [task for task in tasks if task.run == run.number and task.is_wanted]
    left = [task for task in live if task.status.state is not TaskState.COMPLETE]
    is_stuck = all(
        task.pinned_node_id is not None and task.node_id is None and task.status.error
        for task in left
    )
    return left if is_stuck and len(left) < len(live) else []


def _counts(run: Run | None, tasks: tuple[Task, ...]) -> tuple[int, int]:
    """The slots of a run that have completed, and those that have failed for good."""
    if run is None:
        return 0, 0
    if not run.is_active:
        return run.completed, run.wanted - run.completed
    of_run = [task for task in tasks if task.run == run.number]
    done = {task.slot for task in of_run if task.status.state is TaskState.COMPLETE}
    live = {task.slot for task in of_run if task.is_wanted}
    return len(done), len({task.slot for task in of_run} - done - live)


def _desired(service: Service, run: Run | None, completed: int) -> int:
    """As in Docker: of a replicated job how many tasks may run at a time, of a global one how many
    have yet to complete."""
    if service.spec.mode is ServiceMode.REPLICATED_JOB:
        return min(service.spec.max_concurrent or service.spec.replicas, service.spec.replicas)
    return run.wanted - completed if run is not None and run.is_active else 0


def _job_problems(run: Run | None, tasks: tuple[Task, ...]) -> tuple[Problem, ...]:
    """Why a run waits or has failed, or the newest error of each slot that hasn't completed."""
    if run is None:
        return ()
    if run.message:
        return (Problem(text=f"run {run.number}: {run.message}"),)
    of_run = sorted((t for t in tasks if t.run == run.number), key=lambda t: (t.created_ns, t.id))
    newest = {task.slot: task for task in of_run}
    failed = {task.slot: task for task in of_run if task.is_terminal and task.status.error}
    return _errors(
        (task, task if task.status.error else failed.get(slot))
        for slot, task in newest.items()
        if task.status.state is not TaskState.COMPLETE
    )
