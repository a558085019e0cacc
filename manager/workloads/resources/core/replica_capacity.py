"""Estimates how many more replicas the nodes can run, using the scheduler's filters.

An unschedulable replica would keep the service from converging, and would fail its next deploy.
"""

from __future__ import annotations

from skep.domain.base import TaskId, replace
from skep.domain.canary_tasks import count_canary_tasks
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.desired_slots import (
    find_stable_revision,
    is_single_writer,
)
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.scheduler.core.filters import Rejections, first_failed_filter
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.members import find_root
from skep.manager.orchestration.scheduler.core.place import count_loads
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.services.revisions import spec_of


class CapacitySearch:
    """Finds capacity for `desired` replicas one node at a time, so that the leader can yield."""

    def __init__(self, view: View, service: Service, desired: int) -> None:
        # A replica of any member needs capacity for its whole group.
        service = find_root(view, service)
        self._view = view
        self._desired = desired
        self._reader = RequirementsReader(view)
        self._rejections = Rejections()
        snapshot = read_snapshot(view, service, now_ns=0)
        waiting = {task.slot for task in snapshot.tasks if task.is_wanted}
        waiting -= {task.slot for task in snapshot.tasks if task.is_wanted and task.node_id}
        self.replicas = service.spec.replicas - len(waiting)
        """The number of replicas that have capacity so far."""
        has_canary = service.canary is not None and service.canary.phase.keeps_stable
        self._released_spec = service.spec if has_canary else None
        self._tasks = self._count_tasks(self.replicas)
        self._slot = max((task.slot for task in snapshot.tasks), default=0) + 1
        task = snapshot.new_task(self._slot, find_stable_revision(snapshot))
        requirements = self._reader.read(task)
        assert requirements is not None, service.id
        loads = loads_by_node({node.id: node for node in view.all(Node)})
        self._requirements = VolumeLocations(view.all(Volume), loads).restrict(requirements)
        allowed = self._requirements.nodes
        self._loads = [load for id_, load in loads.items() if allowed is None or id_ in allowed]
        # While an update is paused, new replicas run a spec that may predate `x-autoscale`.
        spec = spec_of(view, service.id, task.revision)
        has_members = desired > 1 and spec is not None and spec.has_members
        self._is_single_writer = has_members or is_single_writer(snapshot, task.revision, desired)
        if self._is_single_writer:
            self._loads = []

    @property
    def is_finished(self) -> bool:
        """Whether there is enough capacity, or no node is left."""
        return self.replicas >= self._desired or not self._loads

    @property
    def limit(self) -> str:
        """Why the desired count does not fit, or "" if it does."""
        if self.replicas >= self._desired:
            return ""
        if self._is_single_writer:
            return "new replicas would run a revision that has single-writer storage or members"
        return f"no capacity for more replicas: {self.explain_rejections()}"

    def explain_rejections(self) -> str:
        """Return why the nodes that were searched cannot run another task."""
        return self._rejections.explain(self._requirements.pins)

    def fill_next_node(self) -> None:
        """Count the replicas that fit on one more node."""
        load = self._loads.pop()
        tasks = self._view.tasks_of_node(load.node.id)
        count_loads({load.node.id: load}, tasks, self._reader.without_storage, now_ns=0)
        while self.replicas < self._desired:
            task = replace(self._requirements.task, id=TaskId(str(self._slot)), slot=self._slot)
            companions = tuple(
                replace(member, task=replace(member.task, slot=self._slot))
                for member in self._requirements.companions
            )
            requirements = replace(self._requirements, task=task, companions=companions)
            if (failed := first_failed_filter(load, requirements)) is not None:
                self._rejections.add(failed)
                return
            load.add(requirements)
            if requirements.affinity is not None:
                requirements.affinity.record(requirements.task, load.node.id)
            self._slot += 1
            self._tasks += 1
            if self._tasks >= self._count_tasks(self.replicas + 1):
                self.replicas += 1

    def _count_tasks(self, replicas: int) -> int:
        """Return the number of tasks for a replica count, including a release's extra tasks."""
        spec = self._released_spec
        return replicas + (0 if spec is None else count_canary_tasks(spec, replicas, -1))
