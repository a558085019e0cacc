"""Node and task builders for scheduler tests, and placements as plain dicts."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from skep.domain.base import SECOND_NS, NodeId, ServiceId, pairs, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Placement, Resources, RunSpec, TaskSpec
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.window import ChangeWindow
from skep.manager.database.store.store import Store
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.place import count_loads, place
from skep.manager.orchestration.scheduler.core.task_requirements import HostPort, TaskRequirements
from skep.manager.orchestration.scheduler.core.usage import Usage
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from tests.unit.manager.build import node, task

PLAIN = TaskSpec(run=RunSpec(command=("serve",)))
NOW_NS = 10_000 * SECOND_NS


def reserving(**reservations: Any) -> TaskSpec:
    return replace(PLAIN, reservations=Resources(**reservations))


def placed_by(**placement: Any) -> TaskSpec:
    return replace(PLAIN, placement=Placement(**placement))


def limited(max_replicas: int, *constraints: str) -> TaskSpec:
    return placed_by(max_replicas_per_node=max_replicas, constraints=constraints)


def spread_over(*labels: str, **reservations: Any) -> TaskSpec:
    placement = Placement(preferences=tuple(f"node.labels.{label}" for label in labels))
    return replace(reserving(**reservations), placement=placement)


def labeled(name: str, **labels: str) -> Node:
    return node(name, labels=pairs(labels))


def waiting(*ids: str, service_id: str = "s1", first_slot: int = 1, **changes: Any) -> list[Task]:
    return [
        task(id_, TaskState.PENDING, **{"service_id": ServiceId(service_id), "slot": n, **changes})
        for n, id_ in enumerate(ids, start=first_slot)
    ]


def pending_batch(count: int, service_id: str = "s1", prefix: str = "new") -> list[Task]:
    """Return `count` pending tasks in separate slots."""
    return waiting(
        *(f"{prefix}-{service_id}-{n:04}" for n in range(count)),
        service_id=service_id,
        first_slot=10_001,
    )


def running_on(node_id: str, count: int, service_id: str = "s1", **changes: Any) -> list[Task]:
    """Return `count` running tasks on a node, in separate slots."""
    base = 100 * int("".join(char for char in node_id if char.isdigit()) or "0")
    return [
        task(
            f"{service_id}-{node_id}-{n}",
            TaskState.RUNNING,
            **{
                "service_id": ServiceId(service_id),
                "node_id": NodeId(node_id),
                "slot": base + n,
                **changes,
            },
        )
        for n in range(count)
    ]


def in_slot(slot: int, node_id: str, **changes: Any) -> Task:
    [running] = running_on(node_id, 1, slot=slot, **changes)
    return running


def failed_on(
    count: int,
    node_id: str,
    service_id: str = "s1",
    state: TaskState = TaskState.FAILED,
    **changes: Any,
) -> list[Task]:
    """Return `count` tasks that have just failed on a node."""
    return [
        task(
            f"{service_id}-{node_id}-failed-{n}",
            state,
            **{
                "service_id": ServiceId(service_id),
                "node_id": NodeId(node_id),
                "finished_at_ns": NOW_NS - SECOND_NS,
                **changes,
            },
        )
        for n in range(count)
    ]


def schedule(
    pending: list[Task],
    nodes: list[Node],
    existing: list[Task],
    spec: TaskSpec = PLAIN,
    ports: tuple[HostPort, ...] = (),
) -> dict[str, str]:
    """Place tasks that share one spec, and return each task's node or explanation."""
    loads = loads_by_node({row.id: row for row in nodes})

    def requirements_of(task: Task) -> TaskRequirements:
        return TaskRequirements(task, spec, ports)

    count_loads(loads, existing, requirements_of, NOW_NS)
    return {
        placed.task.id: placed.node_id or placed.explanation
        for placed in place(pending, loads, requirements_of, VolumeLocations((), loads))
    }


def schedule_with_ports(
    pending: list[Task], nodes: list[Node], ports: dict[str, tuple[HostPort, ...]]
) -> dict[str, str]:
    """Like `schedule`, but with different host-mode ports for each service."""
    loads = loads_by_node({row.id: row for row in nodes})
    placements = place(
        pending,
        loads,
        lambda task: TaskRequirements(task, PLAIN, ports[task.service_id]),
        VolumeLocations((), loads),
    )
    return {placed.task.id: placed.node_id or placed.explanation for placed in placements}


def usage_of(tables: Tables) -> LiveIndex[Usage]:
    """Return the scheduler's usage index for `tables`."""
    store = SimpleNamespace(tables=tables, version=0, window=ChangeWindow())
    return LiveIndex(cast("Store", store), Usage)


def counts(placements: dict[str, str]) -> dict[str, int]:
    return {name: list(placements.values()).count(name) for name in set(placements.values())}
