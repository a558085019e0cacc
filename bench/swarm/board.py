"""Watch the tasks and nodes of a cluster, to measure rescheduling and to count node losses."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field, replace

from bench.report import Row, at_most
from skep.client.cluster import Cluster
from skep.domain.base import SECOND_NS, ServiceId
from skep.domain.messages.control import WatchAction
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState

Slot = tuple[ServiceId, int]


@dataclass
class TaskTracker:
    """The state of all tasks, as reported by a watch."""

    cluster: Cluster
    tasks: dict[str, Task] = field(default_factory=dict)
    serving: dict[Slot, dict[str, Task]] = field(default_factory=dict)
    """Serving tasks by slot. The index keeps tracking 60 node failures cheap, which matters because
    this shares a core with all workers.
    """
    created: set[str] = field(default_factory=set)
    """IDs of all tasks that were seen, including deleted tasks."""
    stopping: set[str] = field(default_factory=set)
    """IDs of tasks that should stop but have not terminated yet."""
    lost: set[str] = field(default_factory=set)
    """IDs of failed nodes."""
    lost_again: set[Slot] = field(default_factory=set)
    """Slots assigned to a failed node before the leader could detect the failure."""
    delays_s: list[float] = field(default_factory=list)
    """Time from each task's creation to its assignment, by the leader's clock."""
    statuses: int = 0
    """Number of status updates that workers have reported."""
    resyncs: int = 0
    # Number of serving tasks, by service and revision.
    _counts: Counter[tuple[ServiceId, int]] = field(default_factory=Counter)
    # IDs of the tasks that should run, by slot.
    _wanted: defaultdict[Slot, set[str]] = field(default_factory=lambda: defaultdict(set))
    _watch_task: asyncio.Task[None] | None = None

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Watch the cluster for the duration of the context."""
        version = (await self.cluster.info()).version
        watch_task = self._watch_task = asyncio.create_task(self._follow(version))
        try:
            yield
        finally:
            watch_task.cancel()

    async def _follow(self, version: int) -> None:
        async for event in self.cluster.watch(from_version=version, kinds=("task",)):
            if event.is_resync:
                self.resyncs += 1
                self.tasks.clear()
                self.serving.clear()
                self._counts.clear()
                self._wanted.clear()
                self.stopping.clear()
                for task in await self.cluster.tasks.list():
                    self._store(task)
            elif event.task is not None:
                self._handle_event(event.task, is_removed=event.action is WatchAction.REMOVE)

    def _handle_event(self, task: Task, *, is_removed: bool) -> None:
        old = self.tasks.get(task.id)
        if is_removed:
            self.tasks.pop(task.id, None)
            self._stop_counting(task)
            self.stopping.discard(task.id)
            return
        self._store(task)
        if task.node_id is not None and (old is None or old.node_id is None):
            self.delays_s.append((task.updated_at_ns - task.created_at_ns) / SECOND_NS)
            if task.node_id in self.lost:
                self.lost_again.add(slot_of(task))
        if old is not None and task.status.counter > old.status.counter:
            self.statuses += 1

    def _store(self, task: Task) -> None:
        self.tasks[task.id] = task
        self.created.add(task.id)
        self._stop_counting(task)
        if task.is_wanted:
            self._wanted[slot_of(task)].add(task.id)
        if is_serving(task):
            self.serving.setdefault(slot_of(task), {})[task.id] = task
            self._counts[task.service_id, task.revision] += 1
        if task.is_wanted or task.is_terminal:
            self.stopping.discard(task.id)
        else:
            self.stopping.add(task.id)

    def _stop_counting(self, task: Task) -> None:
        self._wanted[slot_of(task)].discard(task.id)
        if (old := self.serving.get(slot_of(task), {}).pop(task.id, None)) is not None:
            self._counts[old.service_id, old.revision] -= 1

    def running(self) -> int:
        """Return the number of serving tasks."""
        self._check()
        return self._counts.total()

    def updated(self, revisions: Mapping[ServiceId, int]) -> int:
        """Return the number of serving tasks of these services at or above the given revisions."""
        self._check()
        return sum(
            count
            for (service_id, revision), count in self._counts.items()
            if service_id in revisions and revision >= revisions[service_id]
        )

    def _check(self) -> None:
        """Re-raise the error that stopped the watch, so that callers do not wait forever."""
        if self._watch_task is not None and self._watch_task.done():
            self._watch_task.result()

    def on_node(self, node_id: str) -> list[Task]:
        """Return the tasks that are assigned to a node."""
        node_tasks = (task for task in self.tasks.values() if task.node_id == node_id)
        return [task for task in node_tasks if task.is_wanted and not task.is_terminal]

    def are_rescheduled(self, slots: set[Slot], node_id: str) -> bool:
        """Return whether all the slots are running on other nodes, or were scaled away."""
        self._check()
        return all(
            any(task.node_id != node_id for task in self.serving.get(slot, {}).values())
            for slot in slots
            if self._wanted[slot]
        )


@dataclass
class NodeTracker:
    """The node losses and elections since the watch started."""

    cluster: Cluster
    losses: Counter[str] = field(default_factory=Counter)
    """How often each node was marked down."""
    suspected: set[str] = field(default_factory=set)
    """The nodes that were marked down or unresponsive."""
    _term: int = 0

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncIterator[NodeTracker]:
        """Watch the cluster for the duration of the context."""
        info = await self.cluster.info()
        self._term, watch_task = info.term, asyncio.create_task(self._follow(info.version))
        try:
            yield self
            if watch_task.done():
                watch_task.result()
        finally:
            watch_task.cancel()

    async def _follow(self, version: int) -> None:
        down: set[str] = set()
        async for event in self.cluster.watch(from_version=version, kinds=("node",)):
            nodes = await self.cluster.nodes.list() if event.is_resync else (event.node,)
            for node in filter(None, nodes):
                if node.is_unresponsive or node.state is NodeState.DOWN:
                    self.suspected.add(node.id)
                if node.state is not NodeState.DOWN:
                    down.discard(node.id)
                elif node.id not in down:
                    down.add(node.id)
                    self.losses[node.id] += 1

    async def list_rows(self, failed: set[str], elections: int) -> list[Row]:
        """Return the rows for the losses of other nodes than `failed`, and for the elections."""
        term = (await self.cluster.info()).term
        names = sorted(self.suspected - failed)
        return [
            replace(at_most("false node losses", "", len(names), 0), note=" ".join(names[:5])),
            at_most("elections", "", term - self._term, elections),
        ]


def is_serving(task: Task) -> bool:
    """Return whether a task is running and is supposed to be."""
    return task.is_wanted and task.status.state is TaskState.RUNNING and task.lost_at_ns is None


def slot_of(task: Task) -> Slot:
    """Return a task's service ID and slot number."""
    return task.service_id, task.slot
