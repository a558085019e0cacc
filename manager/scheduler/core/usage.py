"""The scheduler's index: the use of each node by its tasks, and the tasks that wait for one.

See `skep.manager.reconciler.index`. `check` compares it with `count_loads`, which counts all tasks.
"""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterable
from typing import TypeVar

from skep.domain.base import NodeId, ServiceId, TaskId
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Revision, Service, Task, Volume
from skep.domain.rows.problems import Problem
from skep.manager.scheduler.core.filters import Demand, NodeLoad, held_by, loads_by_node
from skep.manager.scheduler.core.loadindex import LoadIndex
from skep.manager.scheduler.core.place import count_loads, failure_weight, is_placeable, is_recent
from skep.manager.scheduler.core.requirements import Demands
from skep.manager.store.core.tables import View

K = TypeVar("K")


class Usage:
    """The loads of all nodes that run tasks, and the tasks that the scheduler has to look at.

    `has_room`: since the last pass, a node may have become suitable for tasks that fitted nowhere.
    `due` are the tasks that wait for their first decision, and `again` those that fitted nowhere
    and haven't been looked at since there may be room. `fits_nowhere` explains why tasks with the
    same needs (`likeness`) have fitted nowhere since then. Until `rests_until_ns` (wall time) only
    new tasks are decided about.
    """

    kinds: tuple[type[Object], ...] = (Node, Service, Revision, Volume, Task)

    def __init__(self) -> None:
        self.loads: dict[NodeId, NodeLoad] = {}
        self.index = LoadIndex()
        self.has_room = True
        self.due: dict[TaskId, None] = {}
        self.again: dict[TaskId, None] = {}
        self.rests_until_ns = 0
        self.fits_nowhere: dict[Hashable, Problem] = {}
        # Wanted tasks without a node.
        self._waiting: dict[ServiceId, dict[TaskId, None]] = {}
        self._failed: dict[TaskId, Task] = {}
        self._began_ns = 0
        # One demand for all tasks of a revision, by which they were counted.
        self._demands: dict[ServiceId, dict[int, Demand | None]] = {}
        self._new_nodes: dict[NodeId, Node] = {}
        self._changed_services: set[ServiceId] = set()
        self._suspicious: frozenset[NodeId] = frozenset()

    # ------------------------------------------------------------------------- for a pass

    def wait_ns(self, now_ns: int) -> int | None:
        """How long the next decision has to wait; None if no task waits for one."""
        if self.due:
            return 0
        if not self._waiting or not (self.has_room or self.again):
            return None
        return max(self.rests_until_ns - now_ns, 0)

    def take(self, view: View, at_once: int) -> list[Task]:
        """The next tasks to decide about: new ones first, then those that fitted nowhere."""
        is_resting = self._began_ns < self.rests_until_ns
        ids = self.due if is_resting else {**self.due, **self.again}
        taken = tuple(itertools.islice(ids, at_once))
        for task_id in taken:
            self.due.pop(task_id, None)
            self.again.pop(task_id, None)
        rows = (view.get(Task, task_id) for task_id in taken)
        return [row for row in rows if row is not None and is_placeable(row)]

    def put_back(self, tasks: Iterable[Task]) -> None:
        """Nothing was decided about these tasks."""
        for task in tasks:
            (self.again if task.status.error else self.due)[task.id] = None

    def begin(self, now_ns: int, suspicious: frozenset[NodeId] = frozenset()) -> None:
        """Forget failures that are too old. `suspicious` nodes may be lost."""
        self._began_ns = now_ns
        if self.has_room:
            self.has_room = False
            self.fits_nowhere.clear()
            for ids in self._waiting.values():
                # Those that are still to be looked at stay in front.
                self.again.update(ids)
        for task in [task for task in self._failed.values() if not is_recent(task, now_ns)]:
            self._count_failure(self.loads.get(task.node_id or NodeId("")), task, -1)
        for node_id in (self._suspicious | suspicious) & self.loads.keys():
            self.loads[node_id].is_suspicious = node_id in suspicious
        self._suspicious = suspicious

    def assigned(self, view: View, task: Task) -> None:
        """A waiting task was given a node, whose load has it already."""
        assert task.node_id is not None
        self.index.counted(self.loads[task.node_id], task.service_id)
        _list(self._waiting, task.service_id, task.id, -1)
        # If that isn't committed, what it needs must be known even if its service is gone, too.
        self._demand(view, task)

    # ---------------------------------------------------------------------- what has changed

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        row = old if new is None else new
        # Called for each change of the database. `match` would take several times as long.
        if type(row) is Task:
            self._change_task(view, old, new)  # type: ignore[arg-type]
        elif type(row) is Node:
            self._change_node(row, is_gone=new is None)
        elif type(row) is Service:
            self._change_service(old, row)  # type: ignore[arg-type]
        elif type(row) is Revision:
            self._changed_services.add(row.service_id)
        else:
            self.has_room = True

    def _change_task(self, view: View, old: Task | None, new: Task | None) -> None:
        if old is not None:
            if new is not None and _is_counted_alike(old, new):
                if new.node_id is None and is_placeable(new) and not _is_known(old, new):
                    self.due[new.id] = None
                return
            self._count(view, old, -1)
            is_leaving = new is None or new.is_terminal or not new.is_wanted
            # It was never committed that the task has a node.
            is_leaving |= old.node_id is not None and new is not None and new.node_id is None
            self.has_room |= is_leaving and not old.is_terminal
        if new is not None:
            self._count(view, new, 1)
            if is_placeable(new):
                self.due[new.id] = None

    def _count(self, view: View, task: Task, count: int) -> None:
        is_wanted, is_over = task.is_wanted, task.is_terminal
        if task.node_id is None:
            if is_wanted and not is_over:
                _list(self._waiting, task.service_id, task.id, count)
                self.due.pop(task.id, None)
            return
        load = self.loads.get(task.node_id)
        if is_over:
            self._count_failure(load, task, count)
        elif load is not None:
            self._count_task(view, load, task, count)

    def _count_task(self, view: View, load: NodeLoad, task: Task, count: int) -> None:
        demand = self._demand(view, task)
        if demand is not None:
            load.count(demand, task, count)
            self.index.counted(load, task.service_id)

    def _count_failure(self, load: NodeLoad | None, task: Task, count: int) -> None:
        weight = failure_weight(task)
        if not weight:
            return
        if count > 0:
            if not is_recent(task, self._began_ns):
                return
            self._failed[task.id] = task
        elif self._failed.pop(task.id, None) is None:
            return
        if load is not None:
            load.add_failure(task.service_id, task.revision, count * weight)

    def _change_node(self, node: Node, *, is_gone: bool) -> None:
        self.has_room = True
        load = self.loads.get(node.id)
        if is_gone or not node.runs_tasks:
            self._remove_load(node.id)
            self._new_nodes.pop(node.id, None)
        elif load is None:
            self._new_nodes[node.id] = node
        else:
            was, now = load.node.description, node.description
            load.free_cpu_nano += now.cpu_nano - was.cpu_nano
            load.free_memory_bytes += now.memory_bytes - was.memory_bytes
            load.node = node
            self.index.emptiest_first.update(load)

    def _remove_load(self, node_id: NodeId) -> NodeLoad | None:
        load = self.loads.pop(node_id, None)
        if load is not None:
            self.index.remove(load)
        return load

    def _change_service(self, old: Service | None, service: Service) -> None:
        self._changed_services.add(service.id)
        has_other_ports = ((old and old.ports) or ()) != (service.ports or ())
        self.has_room |= has_other_ports
        if has_other_ports or old is None or old.spec != service.spec:
            self.due.update(self._waiting.get(service.id, {}))

    # ----------------------------------------------------------------- nodes to count again

    def settle(self, view: View, at_once: int | None = None) -> bool:
        """See `Index.settle`. Counts what new nodes run."""
        for service_id in self._changed_services & self._demands.keys():
            self._renew_demands(view, service_id)
        self._changed_services.clear()
        nodes = dict(itertools.islice(self._new_nodes.items(), at_once))
        for node_id, load in loads_by_node(nodes).items():
            self.loads[node_id] = load
            self.index.add(load)
            for task in view.tasks_of_node(node_id):
                if not task.is_terminal:
                    self._count_task(view, load, task, 1)
                elif task.id in self._failed:
                    load.add_failure(task.service_id, task.revision, failure_weight(task))
        for node_id in nodes:
            del self._new_nodes[node_id]
        return not self._new_nodes

    def _renew_demands(self, view: View, service_id: ServiceId) -> None:
        """A service has changed. If that concerns what its tasks hold, count their nodes again."""
        known = self._demands.pop(service_id)
        renewed = {
            revision: Demands(view).without_storage(was.task)
            for revision, was in known.items()
            if was is not None
        }
        kept = {revision: demand for revision, demand in renewed.items() if demand is not None}
        if kept:
            self._demands[service_id] = dict(kept)
        if any(_held(known[revision]) != _held(now) for revision, now in renewed.items()):
            for task in view.tasks_of_service(service_id):
                load = self._remove_load(task.node_id or NodeId(""))
                if load is not None:
                    self._new_nodes[load.node.id] = load.node

    def _demand(self, view: View, task: Task) -> Demand | None:
        of_service = self._demands.setdefault(task.service_id, {})
        if task.revision not in of_service:
            of_service[task.revision] = Demands(view).without_storage(task)
        return of_service[task.revision]

    def check(self, view: View) -> None:
        """Compare with the loads counted from all rows. For tests and the simulator."""
        loads = loads_by_node({node.id: node for node in view.all(Node)})
        count_loads(loads, view.all(Task), Demands(view).without_storage, self._began_ns)
        assert self.loads.keys() == loads.keys()
        for node_id, load in loads.items():
            mine = self.loads[node_id]
            load.is_suspicious = mine.is_suspicious
            assert vars(mine) == vars(load), f"{mine} is {load}"
        self.index.check(self.loads.values())
        waiting = {task.id for task in view.all(Task) if is_placeable(task)}
        known = {task_id for ids in self._waiting.values() for task_id in ids}
        assert waiting <= known, waiting ^ known


def likeness(demand: Demand) -> Hashable:
    """Equal for tasks that fit on the same nodes, whatever their services; None if that depends on
    more than the demand."""
    if demand.volumes or demand.lacks_port or demand.task.pinned_node_id is not None:
        return None
    if demand.spec.placement.max_replicas_per_node is not None:
        return None
    return demand.spec, demand.host_ports, demand.is_encrypted


def _is_counted_alike(old: Task, new: Task) -> bool:
    if old.node_id != new.node_id or old.is_wanted != new.is_wanted:
        return False
    return old.status.state is new.status.state or not (old.is_terminal or new.is_terminal)


def _is_known(old: Task, new: Task) -> bool:
    """Whether a waiting task waited before, and says the same. The last reason may not have been
    committed, and has to be found again."""
    return old.status.state is new.status.state and old.status.error == new.status.error


def _held(demand: Demand | None) -> object:
    """The resources and other things that a task holds on its node."""
    return None if demand is None else (demand.spec.reservations, held_by(demand))


def _list(lists: dict[K, dict[TaskId, None]], key: K, task_id: TaskId, count: int) -> None:
    """Add a task to one of the lists (1), or remove it (-1)."""
    if count > 0:
        lists.setdefault(key, {})[task_id] = None
    else:
        del lists[key][task_id]
        if not lists[key]:
            del lists[key]
