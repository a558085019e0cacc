"""Orders the starts and stops of tasks that share namespaces; see `skep.domain.groups`.

The agent applies these rules by itself, whatever the managers request and without them:

- A dependent starts only while its owners run and have passed their health checks. Their readiness
  does not count, because it may depend on the dependent.
- An owner is signaled, and its `pre_stop` hooks run, only after its dependents have exited.
- When an owner exits, the dependents in its network or PID namespace are killed, because nothing
  maintains its rules anymore. Its other dependents are stopped.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial

from skep.domain.base import TaskId
from skep.domain.groups import can_share_ipc, owner_in, owners_of
from skep.domain.messages.session import Assignment
from skep.domain.rows.states import DesiredState
from skep.worker.core.events import EventTime, TaskEffect
from skep.worker.core.final_status import Stop, StopCause
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingState, ExistingTask

# The namespace modes that expose the node.
_NODE_MODES = ("host", "bridge")


class Groups:
    """The bindings between a node's tasks. `tasks` and `orphans` are live views of the agent's."""

    def __init__(
        self, tasks: Mapping[TaskId, TaskMachine], orphans: Mapping[TaskId, ExistingTask]
    ) -> None:
        self._tasks = tasks
        self._orphans = orphans
        # Dictionaries serve as sets with a deterministic order.
        self._owners: dict[TaskId, tuple[TaskId, ...]] = {}
        self._dependents: dict[TaskId, dict[TaskId, None]] = {}
        self._changed: dict[TaskId, None] = {}

    def add(self, machine: TaskMachine) -> None:
        """Register a task before its state machine starts."""
        task = machine.assignment.task
        machine.group.has_live_dependents = partial(self._has_live_dependents, task.id)
        if task.owner_task_ids or owners_of(machine.assignment.spec):
            machine.group.find_owner_blocker = partial(self._find_blocker, task.id)
            self._owners[task.id] = task.owner_task_ids
            for owner_id in task.owner_task_ids:
                self._dependents.setdefault(owner_id, {})[task.id] = None

    def forget(self, task_id: TaskId) -> None:
        """Unregister a task."""
        for owner_id in dict.fromkeys(self._owners.pop(task_id, ())):
            del self._dependents[owner_id][task_id]
            if not self._dependents[owner_id]:
                del self._dependents[owner_id]

    def note_change(self, task_id: TaskId) -> None:
        """Have `reconcile` inspect a task, its owners and its dependents."""
        if task_id in self._owners or task_id in self._dependents:
            related = (*self._owners.get(task_id, ()), *self._dependents.get(task_id, ()))
            self._changed.update(dict.fromkeys((task_id, *related)))

    def reconcile(self, at: EventTime) -> Iterator[tuple[TaskId, list[TaskEffect]]]:
        """Take the steps that are due, and yield each task that has taken one with its effects."""
        while self._changed:
            task_id, _ = self._changed.popitem()
            machine = self._tasks.get(task_id)
            if machine is None or machine.has_exited:
                continue
            if (effects := self._take_step(at, machine)) is not None:
                yield task_id, effects

    def _take_step(self, at: EventTime, machine: TaskMachine) -> list[TaskEffect] | None:
        group = machine.group
        for budget_ns in self._list_stop_budgets(machine):
            if not group.is_following or group.is_lower(budget_ns):
                group.is_following = True
                return machine.stop(at, Stop(StopCause.OWNER), budget_ns)
        if group.awaits_dependents and not group.has_live_dependents():
            return machine.resume_stop(at)
        # A task that is only being prepared, such as a trial, needs no owners.
        must_start = machine.desired is DesiredState.RUNNING and not machine.may_run
        if must_start and not machine.is_stopping and (error := self._find_violation(machine)):
            return machine.stop(at, Stop(StopCause.UNPREPARED, error))
        return None

    def _list_stop_budgets(self, machine: TaskMachine) -> Iterator[int | None]:
        """Yield, for each owner that makes a task stop, the time limit for that, if any."""
        container = machine.assignment.spec.task.run.container
        for owner_id in machine.assignment.task.owner_task_ids:
            owner = self._tasks.get(owner_id)
            if owner is None:
                if machine.may_run and owner_id not in self._orphans:
                    yield 0
            elif owner.has_exited:
                joined = owner_in(container.network_mode), owner_in(container.pid)
                yield 0 if owner.assignment.task.service_name in joined else None
            elif owner.group.is_evicting:
                yield owner.group.grace_limit_ns

    def _has_live_dependents(self, task_id: TaskId) -> bool:
        dependents = (self._tasks[id_] for id_ in self._dependents.get(task_id, ()))
        # While the agent adopts its tasks, the engine knows better than the saved statuses.
        return any(task.may_run and not task.has_exited for task in dependents) or any(
            task_id in orphan.owner_task_ids and orphan.state is ExistingState.RUNNING
            for orphan in self._orphans.values()
        )

    def _find_blocker(self, task_id: TaskId) -> str:
        machine = self._tasks[task_id]
        ipc_owner = owner_in(machine.assignment.spec.task.run.container.ipc)
        for owner_id in machine.assignment.task.owner_task_ids:
            if (owner := self._tasks.get(owner_id)) is None:
                return f"waiting for its owner, task {owner_id[:12]}, to be assigned to the node"
            task = owner.assignment.task
            if task.service_name == ipc_owner and not can_share_ipc(owner.assignment.spec):
                return f"waiting for {task.name} to be updated: its IPC namespace is private"
            if not owner.can_be_joined:
                return f"waiting for {task.name} to become healthy"
        return self._find_violation(machine)

    def _find_violation(self, machine: TaskMachine) -> str:
        """Return why a task must never join the tasks that it is bound to, or ""."""
        dependent = machine.assignment
        if not all(owner_id in self._tasks for owner_id in dependent.task.owner_task_ids):
            return ""
        owners = _map_owners(self._tasks, dependent)
        for name in owners_of(dependent.spec):
            if name not in owners:
                return f"cannot join the namespaces of {name}: it has no task for this slot"
        for name, owner in owners.items():
            if not _is_same_stack(dependent, owner):
                return f"cannot join the namespaces of {name}: it is not in the same stack"
        if not dependent.principal.is_admin and (name := self._find_node_access(dependent)):
            return (
                f"cannot join the namespaces of {name}: they give access to the node, so an admin "
                "must deploy this service"
            )
        return ""

    def _find_node_access(self, dependent: Assignment) -> str:
        """Return the owner through which a task would reach the node, or ""."""
        for field in ("network_mode", "pid", "ipc"):
            for owner in list_chain(self._tasks, dependent, field):
                container = owner.spec.task.run.container
                # A process can use the files and devices of the processes that it sees.
                is_exposed = field == "pid" and container.is_privileged
                if is_exposed or getattr(container, field) in _NODE_MODES:
                    return owner.task.service_name
        return ""


def list_chain(
    tasks: Mapping[TaskId, TaskMachine], member: Assignment, field: str
) -> list[Assignment]:
    """Return the owners of a namespace, ending with its creator. `field` is its setting."""
    chain: list[Assignment] = []
    while name := owner_in(getattr(member.spec.task.run.container, field)):
        owner = _map_owners(tasks, member).get(name)
        if owner is None or owner in chain:
            break
        chain.append(member := owner)
    return chain


def _map_owners(tasks: Mapping[TaskId, TaskMachine], member: Assignment) -> dict[str, Assignment]:
    owners = filter(None, map(tasks.get, member.task.owner_task_ids))
    return {owner.assignment.task.service_name: owner.assignment for owner in owners}


def _is_same_stack(dependent: Assignment, owner: Assignment) -> bool:
    if (dependent.stack, dependent.is_preview) != (owner.stack, owner.is_preview):
        return False
    return bool(dependent.stack) or dependent.principal.user == owner.principal.user
