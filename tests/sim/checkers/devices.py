"""Models the cards of simulated machines, and checks that a reserved card has no other user.

The checks resolve names and paths themselves, instead of relying on `skep.domain.devices`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from skep.domain.base import TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState
from skep.domain.spec.container import ContainerSpec
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.machine import Worker
from tests.support.cdi import inventory_of, nvidia

ASSIGNED_TWICE = "a reserved card is assigned to another task"
STARTED_EARLY = "a task is told to start before its card is released"
USED_TWICE = "a reserved card is used by another process"
WITHOUT_CARD = "a task does not get the cards that it reserves"
MISSING_ASSIGNED = "a missing card is assigned"

OnStart = Callable[[Assignment, Mapping[str, bytes]], None]

CARDS = 4
_CARDS_BY_NAME = {
    name: {number}
    for number in range(CARDS)
    for name in (
        f"nvidia.com/gpu={number}",
        f"nvidia.com/gpu=GPU-{'abcd'[number]}",
        f"/dev/nvidia{number}",
    )
} | {"/dev/dri": set(range(CARDS))}


class _Use(NamedTuple):
    cards: set[int]
    reserved: int
    """The number of cards that the task reserves. It either reserves or shares all of its cards."""

    def conflicts_with(self, other: _Use) -> bool:
        return bool((self.reserved or other.reserved) and self.cards & other.cards)


def _read_use(task: Task, container: ContainerSpec) -> _Use:
    names = (*(grant.name for grant in task.devices), *(d.source for d in container.devices))
    count = sum(max(request.count or 0, 0) for request in container.device_requests)
    count += sum(resource.value for resource in container.generic_resources)
    return _Use({card for name in names for card in _CARDS_BY_NAME.get(name, ())}, count)


class DeviceModel:
    """The cards of a cluster's workers. Create it before the cluster boots."""

    def __init__(self, cluster: SimCluster, *cards: int) -> None:
        self._cluster = cluster
        self._version = -1
        self._uses: dict[TaskId, _Use] = {}
        self._missing: set[tuple[str, str]] = set()
        self._excused: set[tuple[TaskId, TaskId]] = set()
        for worker, count in zip(cluster.workers, cards, strict=True):
            self.plug(worker, count)
            worker.host.on_start = partial(self._check_start, worker, worker.host.on_start)
        cluster.after_commits(self._check_leader)

    def plug(self, worker: Worker, count: int, *missing: int) -> None:
        """Set the number of cards of a machine, and which of them are missing."""
        paths = ("/dev/dri", *(f"/dev/nvidia{n}" for n in range(count) if n not in missing))
        inventory = inventory_of(nvidia(count), paths=paths) if count else inventory_of(paths=())
        devices = tuple(
            replace(device, problem="unplugged") if number in missing else device
            for number, device in enumerate(inventory.devices)
        )
        worker.set_inventory(replace(inventory, devices=devices))

    def _fail(self, text: str, *tasks: Task) -> None:
        self._cluster.world.problem(f"violation: {text}: {[task.full_name for task in tasks]}")

    def _check_start(
        self, worker: Worker, on_start: OnStart, new: Assignment, files: Mapping[str, bytes]
    ) -> None:
        use = _read_use(new.task, new.spec.task.run.container)
        if use.reserved not in (0, len(use.cards)):
            self._fail(WITHOUT_CARD, new.task)
        for old in worker.host.assignments():
            if use.conflicts_with(_read_use(old.task, old.spec.task.run.container)):
                self._fail(USED_TWICE, old.task, new.task)
        on_start(new, files)

    def _check_leader(self) -> None:
        leader = self._cluster.leader()
        if leader is None or leader.store.version == self._version:
            return
        self._version, tables = leader.store.version, leader.store.tables
        missing = {
            (str(node.id), device.name)
            for node in tables.all(Node)
            for device in node.description.inventory.devices
            if device.problem
        }
        for node in tables.all(Node):
            tasks = [task for task in tables.tasks_of_node(node.id) if not task.is_terminal]
            for task in (task for task in tasks if task.id not in self._uses):
                self._note_assignment(tables, task, missing & self._missing)
            for old, new in itertools.combinations(sorted(tasks, key=_age), 2):
                if self._uses[old.id].conflicts_with(self._uses[new.id]):
                    self._check_handover(node, old, new)
        self._missing = missing

    def _note_assignment(self, tables: Tables, task: Task, missing: set[tuple[str, str]]) -> None:
        requirements = RequirementsReader(tables).without_storage(task)
        assert requirements is not None, task.full_name
        self._uses[task.id] = _read_use(task, requirements.spec.run.container)
        if any((task.node_id, grant.name) in missing for grant in task.devices):
            self._fail(MISSING_ASSIGNED, task)

    def _check_handover(self, node: Node, old: Task, new: Task) -> None:
        """Two rows may have the same card only while one waits for its predecessor."""
        if (old.service_id, old.slot) != (new.service_id, new.slot):
            self._fail(ASSIGNED_TWICE, old, new)
        elif node.state is not NodeState.READY:
            # Managers do not wait for the tasks of a lost node. If it returns, its agent does.
            self._excused.add((old.id, new.id))
        elif new.desired_state is DesiredState.RUNNING and (old.id, new.id) not in self._excused:
            self._fail(STARTED_EARLY, old, new)


def _age(task: Task) -> tuple[int, str]:
    return task.created_at_ns, task.id
