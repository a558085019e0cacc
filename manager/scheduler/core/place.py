"""Assigns pending tasks to nodes: filters the nodes, then chooses the best.

If the service spreads over labels, the least used branch is chosen first (`spread`). Among its
suitable nodes, the scheduler prefers those that are certainly up and where tasks of this revision
don't keep failing, then the fewest tasks of the service, the fewest tasks, and the lowest name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from skep.domain.base import SECOND_NS, NodeId, ServiceId, Struct, pairs, replace
from skep.domain.rows.objects import Task, VolumePlace
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.rows.states import TaskState, Writer, check_move
from skep.manager.scheduler.core.filters import (
    Demand,
    NodeLoad,
    explain,
    first_refusal,
)
from skep.manager.scheduler.core.loadindex import LoadIndex
from skep.manager.scheduler.core.spread import FAULTY_NODE_FAILURES, Branch, NodeGroup, rank
from skep.manager.scheduler.core.volumes import VolumePlaces

# How long a failure counts against its node, as in Swarm.
FAILURE_WINDOW_NS = 300 * SECOND_NS

DemandOf = Callable[[Task], Demand | None]
"""Returns what a task requires of a node; None if its revision was deleted."""

NO_PORT_YET = Problem(text="waiting for the number of a host-mode port")


class Placement(Struct, frozen=True):
    """The decision about one task: a node, or why there is none. `volumes` has the new locations of
    the volumes that the task starts to use there."""

    task: Task
    node_id: NodeId | None
    problem: Problem | None = None
    volumes: Mapping[str, tuple[VolumePlace, ...]] = {}

    @property
    def explanation(self) -> str:
        """The problem in words."""
        return "" if self.problem is None else self.problem.text


def count_loads(
    loads: dict[NodeId, NodeLoad], tasks: Iterable[Task], demand_of: DemandOf, now_ns: int
) -> None:
    """Count the tasks on each node, and the nodes' recent failures. `Usage` does the same change by
    change.

    Failures are derived from ended tasks, of which each slot keeps only the newest few. A service
    with one slot therefore avoids a node only while all of those failed there; with more slots,
    more failures are known. A rejected task never ran: the node lacks an image, a program or a
    mount that other nodes may have. One rejection is therefore enough to avoid the node.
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
        demand = demand_of(task)
        if demand is not None:
            load.add(demand)


def failure_weight(task: Task) -> int:
    """How much the end of a task counts against its node; 0 if it isn't a failure."""
    if task.ended_ns is None:
        return 0
    if task.status.state is TaskState.REJECTED:
        return FAULTY_NODE_FAILURES
    return 1 if task.status.state is TaskState.FAILED else 0


def is_recent(failed: Task, now_ns: int) -> bool:
    """Whether a failure still counts."""
    return failed.ended_ns is not None and now_ns - failed.ended_ns < FAILURE_WINDOW_NS


def place(
    pending: Sequence[Task],
    loads: dict[NodeId, NodeLoad],
    demand_of: DemandOf,
    places: VolumePlaces,
    index: LoadIndex | None = None,
) -> Iterator[Placement]:
    """Decide about pending tasks one by one, the oldest first. Each decision is taken into account
    by the next. `index` is that of `loads`, if the caller keeps one."""
    index = index or LoadIndex(loads.values())
    groups_by_labels: dict[tuple[str, ...], NodeGroup] = {}
    branches: dict[ServiceId, dict[int, Branch]] = {}
    # Nodes only fill up during a pass, so if one task fits nowhere, identical ones won't either.
    unplaceable: dict[tuple[ServiceId, int], Problem] = {}
    for task in sorted(pending, key=lambda task: (task.created_ns, task.slot, task.id)):
        demand = demand_of(task)
        if demand is None:
            continue
        if demand.lacks_port:
            yield Placement(task, None, NO_PORT_YET)
            continue
        like = (task.service_id, task.revision)
        # Volumes and a limit per node depend on the slot.
        is_alike = not demand.volumes and demand.spec.placement.max_replicas_per_node is None
        if is_alike and like in unplaceable:
            yield Placement(task, None, unplaceable[like])
            continue
        of_service = branches.setdefault(task.service_id, {})
        demand = places.pinned(demand)
        if demand.nodes is None:
            if task.revision not in of_service:
                labels = demand.spec.placement.preferences
                if labels not in groups_by_labels:
                    groups_by_labels[labels] = NodeGroup(
                        loads.values(), labels, index.emptiest_first
                    )
                used = index.with_service(task.service_id)
                of_service[task.revision] = Branch(groups_by_labels[labels], *like, used)
            best = of_service[task.revision].best(demand)
        else:
            best = _best_pinned(demand, demand.nodes, loads)
        if best is not None:
            best.add(demand)
            index.counted(best, task.service_id)
            for branch in of_service.values():
                branch.count(demand, best)
            volumes = places.take(demand, best.node.id) if demand.volumes else {}
            yield Placement(task, best.node.id, volumes=volumes)
            continue
        if demand.nodes is not None:
            pinned_nodes = {id_: loads[id_] for id_ in demand.nodes}
            yield Placement(task, None, why_unplaceable(demand, pinned_nodes, demand.pins))
            continue
        if like not in unplaceable:
            unplaceable[like] = why_unplaceable(demand, loads)
        yield Placement(task, None, unplaceable[like])


def _best_pinned(
    demand: Demand, nodes: frozenset[NodeId], loads: dict[NodeId, NodeLoad]
) -> NodeLoad | None:
    """The best of the nodes that a task is restricted to, without spreading."""
    task = demand.task
    fitting = [loads[id_] for id_ in sorted(nodes) if first_refusal(loads[id_], demand) is None]
    return min(
        fitting,
        key=lambda load: rank(load, task.service_id, task.revision, task.run_slot),
        default=None,
    )


def place_instead(
    placement: Placement,
    loads: Mapping[NodeId, NodeLoad],
    demand_of: DemandOf,
    places: VolumePlaces,
    slot: Iterable[Task],
) -> Placement:
    """Place a task that fits nowhere on the node of another one of its slot, whose resources it
    takes over. It must be one that starts only once that has stopped. Until then both are counted,
    so that nothing else gets what they share."""
    task, demand = placement.task, demand_of(placement.task)
    if demand is None or demand.lacks_port:
        return placement
    demand = places.pinned(demand)
    allowed = loads if demand.nodes is None else demand.nodes
    for old in slot:
        load, held = loads.get(old.node_id or NodeId("")), demand_of(old)
        if load is None or held is None or load.node.id not in allowed:
            continue
        load.count(held, old, -1)
        is_fit = first_refusal(load, demand) is None
        load.count(held, old, 1)
        if is_fit:
            load.add(demand)
            volumes = places.take(demand, load.node.id) if demand.volumes else {}
            return Placement(task, load.node.id, volumes=volumes)
    return placement


def why_unplaceable(
    demand: Demand, loads: Mapping[NodeId, NodeLoad], pins: tuple[str, ...] = ()
) -> Problem:
    """Why every node refuses a task; see `explain`."""
    refused: dict[str, int] = {}
    for load in loads.values():
        refusal = first_refusal(load, demand)
        assert refusal is not None, f"task={demand.task.id} fits on node={load.node.id}"
        refused[refusal.name] = refused.get(refusal.name, 0) + 1
    facts = pairs((name, str(count)) for name, count in refused.items())
    cause = Cause(code=ProblemCode.NO_NODE, facts=facts)
    return Problem(cause=cause, text=explain(refused, pins))


def applied(placement: Placement, now_ns: int) -> Task | None:
    """The task with the decision applied; None if that changes nothing."""
    task = placement.task
    if placement.node_id is None:
        why = placement.problem
        if why is None or task.status.error == why.text:
            return None
        return replace(task, status=replace(task.status, error=why.text, cause=why.cause))
    check_move(task.id, task.status.state, TaskState.ASSIGNED, Writer.SCHEDULER)
    status = replace(
        task.status,
        state=TaskState.ASSIGNED,
        message="assigned",
        error="",
        cause=None,
        since_ns=now_ns,
    )
    return replace(task, node_id=placement.node_id, status=status)


def is_placeable(task: Task) -> bool:
    """Whether a task waits for a node."""
    return task.status.state is TaskState.PENDING and task.is_wanted and task.node_id is None
