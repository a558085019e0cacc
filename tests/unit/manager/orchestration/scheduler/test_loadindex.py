"""Load indexes track changes, so the scheduler does not have to scan every node."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Task
from skep.manager.orchestration.scheduler.core.load import NodeLoad, loads_by_node
from skep.manager.orchestration.scheduler.core.loadindex import LeastLoadedFirst, LoadIndex
from skep.manager.orchestration.scheduler.core.place import count_loads, place
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from tests.unit.manager.build import node
from tests.unit.manager.orchestration.scheduler.support import NOW_NS, PLAIN, running_on, waiting

S1 = ServiceId("s1")


def requirements_of(task: Task) -> TaskRequirements:
    return TaskRequirements(task, PLAIN)


def make_loads(**tasks: int) -> dict[NodeId, NodeLoad]:
    loads = loads_by_node({NodeId(name): node(name) for name in tasks})
    existing = [task for name, count in tasks.items() for task in running_on(name, count)]
    count_loads(loads, existing, requirements_of, NOW_NS)
    return loads


def names(loads: Iterable[NodeLoad]) -> list[str]:
    return [load.node.name for load in loads]


def test_order_detects_added_tasks_and_is_notified_of_removed_tasks() -> None:
    n1, n2, n3 = make_loads(n1=0, n2=1, n3=1).values()
    order = LeastLoadedFirst((n3, n2, n1))
    assert names(order) == ["n1", "n2", "n3"]
    n1.tasks = 2
    assert names(order) == ["n2", "n3", "n1"]
    n3.tasks = 0
    order.update(n3)
    assert names(order) == ["n3", "n2", "n1"]


def test_a_removed_node_is_in_no_index() -> None:
    n1, n2 = make_loads(n1=1, n2=2).values()
    index = LoadIndex((n1, n2))
    assert names(index.least_loaded) == ["n1", "n2"]
    index.refresh(n1, S1)
    index.remove(n1)
    assert names(index.least_loaded) == names(index.with_service(S1)) == ["n2"]


def test_node_leaves_service_index_with_its_last_task() -> None:
    [n1] = make_loads(n1=2).values()
    index = LoadIndex((n1,))
    for task, remaining in zip(running_on("n1", 2), (["n1"], []), strict=True):
        n1.count(requirements_of(task), task, -1)
        index.refresh(n1, S1)
        assert names(index.with_service(S1)) == remaining


def test_placement_does_not_inspect_busier_nodes() -> None:
    inspected: set[int] = set()

    class Watched(NodeLoad):
        def __getattribute__(self, name: str) -> Any:
            inspected.add(id(self))
            return super().__getattribute__(name)

    plain = make_loads(n0=0, **{f"n{number}": 1 for number in range(1, 100)})
    loads: dict[NodeId, NodeLoad] = {id_: Watched(**vars(load)) for id_, load in plain.items()}
    index, locations = LoadIndex(loads.values()), VolumeLocations((), loads)
    index.check(loads.values())
    inspected.clear()
    [placed] = place(waiting("a", service_id="s2"), loads, requirements_of, locations, index)
    assert placed.node_id == "n0"
    assert len(inspected) == 1


def test_down_nodes_are_skipped_until_they_return() -> None:
    loads = make_loads(n1=0, n2=0, n3=1)
    lost = loads[NodeId("n1")]
    ready, lost.node = lost.node, replace(lost.node, state=NodeState.DOWN)
    index = LoadIndex(loads.values())
    assert names(index.least_loaded) == ["n2", "n3"]
    lost.node = ready
    index.least_loaded.update(lost)
    assert names(index.least_loaded) == ["n1", "n2", "n3"]
