"""Assigns pending tasks to nodes by filtering the nodes and choosing the best one.

If the service spreads over labels, the least used branch is chosen first (see `spread`). Among that
branch's suitable nodes, the scheduler prefers nodes that are known to be up and on which tasks of
this revision are not failing repeatedly. Ties are broken by the fewest tasks of the service, then
the fewest tasks overall, then by name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from skep.domain.base import SECOND_NS, NodeId, ServiceId, Struct, pairs, replace
from skep.domain.rows.objects import Task, VolumeLocation
from skep.domain.rows.problems import Cause, Problem, ProblemCode, TaskReason
from skep.domain.rows.states import TaskState, Writer, check_transition
from skep.manager.orchestration.scheduler.core.filters import (
    NodeLoad,
    TaskRequirements,
    explain,
    first_failed_filter,
)
from skep.manager.orchestration.scheduler.core.loadindex import LoadIndex
from skep.manager.orchestration.scheduler.core.spread import (
    FAULTY_NODE_FAILURES,
    Branch,
    NodeGroup,
    rank,
)
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations

# How long a failure counts against its node, as in Swarm.
FAILURE_WINDOW_NS = 300 * SECOND_NS

RequirementsOf = Callable[[Task], TaskRequirements | None]
"""Returns a task's requirements, or None if its revision was deleted."""

NO_PORT_YET = Problem(text="waiting for a host-mode port to be allocated")


class Placement(Struct, frozen=True):
    """The scheduling decision for one task: a node, or the reason why there is none.

    `volumes` holds the new locations of the volumes that the task starts using on that node.
    """

    task: Task
    node_id: NodeId | None
    problem: Problem | None = None
    volumes: Mapping[str, tuple[VolumeLocation, ...]] = {}

    @property
    def explanation(self) -> str:
        """The problem's message, or "" if there is no problem."""
        return "" if self.problem is None else str(self.problem.text)


def count_loads(
    loads: dict[NodeId, NodeLoad],
    tasks: Iterable[Task],
    requirements_of: RequirementsOf,
    now_ns: int,
) -> None:
    """Add each node's tasks and recent failures to its load.

    `Usage` computes the same result incrementally.

    Failures are derived from terminated tasks, and each slot retains only its latest few. A service
    with one slot therefore avoids a node only while all of those tasks failed there. With more
    slots, more failures are retained. A rejected task never ran, because the node is missing an
    image, executable or mount that other nodes may have. A single rejection is therefore enough to
    avoid the node.
    """
    for task in tasks:
        if task.node_id not in loads:
            continue
        load = loads[task.node_id]
        if task.is_terminal:
            weight = failure_weight(task)
            if weight and is_recent(task, now_ns):
                load.add_failure(task.service_id, task.revision, weight)
            continue
        requirements = requirements_of(task)
        if requirements is not None:
            load.add(requirements)


def failure_weight(task: Task) -> int:
    """Return the penalty weight of a terminated task for its node, or 0 if it did not fail."""
    if task.finished_at_ns is None:
        return 0
    if task.status.state is TaskState.REJECTED:
        return FAULTY_NODE_FAILURES
    return 1 if task.status.state is TaskState.FAILED else 0


def is_recent(failed: Task, now_ns: int) -> bool:
    """Return whether a failure is still within the failure window."""
    return failed.finished_at_ns is not None and now_ns - failed.finished_at_ns < FAILURE_WINDOW_NS


def place(
    pending: Sequence[Task],
    loads: dict[NodeId, NodeLoad],
    requirements_of: RequirementsOf,
    places: VolumeLocations,
    index: LoadIndex | None = None,
) -> Iterator[Placement]:
    """Yield a placement for each pending task, oldest first.

    Each placement takes the previous placements into account. `index` is the index of `loads`, if
    the caller maintains one.
    """
    index = index or LoadIndex(loads.values())
    groups_by_labels: dict[tuple[str, ...], NodeGroup] = {}
    branches: dict[ServiceId, dict[tuple[int, bool], Branch]] = {}
    # Nodes only fill up during a pass, so if a task is unschedulable, identical tasks are too.
    unplaceable: dict[tuple[ServiceId, int, bool], Problem] = {}
    for task in sorted(pending, key=lambda task: (task.created_at_ns, task.slot, task.id)):
        requirements = requirements_of(task)
        if requirements is None:
            continue
        if requirements.is_held or requirements.awaits_port:
            yield Placement(task, None, None if requirements.is_held else NO_PORT_YET)
            continue
        variant = (task.revision, requirements.may_use_system_memory)
        key = (task.service_id, *variant)
        # Volumes and per-node replica limits depend on the slot.
        is_slot_independent = (
            not requirements.volumes and requirements.spec.placement.max_replicas_per_node is None
        )
        if is_slot_independent and key in unplaceable:
            yield Placement(task, None, unplaceable[key])
            continue
        service_branches = branches.setdefault(task.service_id, {})
        requirements = places.restrict(requirements)
        if requirements.nodes is None:
            if variant not in service_branches:
                labels = requirements.spec.placement.preferences
                if labels not in groups_by_labels:
                    groups_by_labels[labels] = NodeGroup(loads.values(), labels, index.least_loaded)
                used = index.with_service(task.service_id)
                service_branches[variant] = Branch(groups_by_labels[labels], *key[:2], used)
            best = service_branches[variant].best(requirements)
        else:
            best = _best_pinned(requirements, requirements.nodes, loads)
        if best is not None:
            best.add(requirements)
            index.refresh(best, task.service_id)
            for branch in service_branches.values():
                branch.count(requirements, best)
            volumes = places.take(requirements, best.node.id) if requirements.volumes else {}
            yield Placement(task, best.node.id, volumes=volumes)
            continue
        if requirements.nodes is not None:
            pinned_nodes = {id_: loads[id_] for id_ in requirements.nodes}
            yield Placement(
                task, None, unschedulable_problem(requirements, pinned_nodes, requirements.pins)
            )
            continue
        if key not in unplaceable:
            unplaceable[key] = unschedulable_problem(requirements, loads)
        yield Placement(task, None, unplaceable[key])


def _best_pinned(
    requirements: TaskRequirements, nodes: frozenset[NodeId], loads: dict[NodeId, NodeLoad]
) -> NodeLoad | None:
    """Return the best node among a task's allowed nodes, ignoring spread preferences."""
    task = requirements.task
    fitting = [
        loads[id_] for id_ in sorted(nodes) if first_failed_filter(loads[id_], requirements) is None
    ]
    return min(
        fitting,
        key=lambda load: rank(load, task.service_id, task.revision, task.run_slot),
        default=None,
    )


def place_as_replacement(
    placement: Placement,
    loads: Mapping[NodeId, NodeLoad],
    requirements_of: RequirementsOf,
    places: VolumeLocations,
    candidates: Iterable[Sequence[Task]],
) -> Placement:
    """Place an unschedulable task on the node of tasks that it replaces, reusing their resources.

    Each of the `candidates` is a group of tasks on one node. The new task must not start until they
    have stopped. All are counted until then, so that no other task gets the shared resources.
    """
    task, requirements = placement.task, requirements_of(placement.task)
    if requirements is None or requirements.awaits_port or requirements.is_held:
        return placement
    requirements = places.restrict(requirements)
    allowed = loads if requirements.nodes is None else requirements.nodes
    for group in candidates:
        load = loads.get(group[0].node_id or NodeId(""))
        replaced = [old for task in group if (old := requirements_of(task)) is not None]
        if load is None or not replaced or load.node.id not in allowed:
            continue
        for old in replaced:
            load.count(old, old.task, -1)
        is_fit = first_failed_filter(load, requirements) is None
        for old in replaced:
            load.add(old)
        if is_fit:
            load.add(requirements)
            volumes = places.take(requirements, load.node.id) if requirements.volumes else {}
            return Placement(task, load.node.id, volumes=volumes)
    return placement


def unschedulable_problem(
    requirements: TaskRequirements, loads: Mapping[NodeId, NodeLoad], pins: tuple[str, ...] = ()
) -> Problem:
    """Return the problem that explains why every node rejects a task."""
    rejections: dict[str, int] = {}
    for load in loads.values():
        failed = first_failed_filter(load, requirements)
        assert failed is not None, f"task={requirements.task.id} fits on node={load.node.id}"
        rejections[failed.name] = rejections.get(failed.name, 0) + 1
    details = pairs((name, str(count)) for name, count in rejections.items())
    cause = Cause(
        code=ProblemCode.NO_NODE,
        details=details,
        data_node_ids=tuple(sorted(frozenset[NodeId]().union(*requirements.data_nodes))),
        is_data_lost=not all(requirements.data_nodes),
    )
    return Problem(cause=cause, text=explain(rejections, pins))


def apply_placement(placement: Placement, now_ns: int) -> Task | None:
    """Return the task with a placement applied, or None if that changes nothing."""
    task = placement.task
    if placement.node_id is None:
        problem = placement.problem
        if problem is None or task.status.error == problem.text:
            return None
        return replace(task, status=replace(task.status, error=problem.text, cause=problem.cause))
    check_transition(task.id, task.status.state, TaskState.ASSIGNED, Writer.SCHEDULER)
    status = replace(
        task.status,
        state=TaskState.ASSIGNED,
        reason=TaskReason.IN_PROGRESS,
        error="",
        cause=None,
        since_ns=now_ns,
    )
    return replace(task, node_id=placement.node_id, status=status)


def is_placeable(task: Task) -> bool:
    """Return whether a task is waiting for a node."""
    return task.status.state is TaskState.PENDING and task.is_wanted and task.node_id is None
