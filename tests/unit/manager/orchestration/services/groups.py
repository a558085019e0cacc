"""One slot of a group, whose tasks a test takes through their states."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId, ServiceId, StackId, TaskId, replace
from skep.domain.groups import owners_of
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.objects import Object, Service, Task, TaskStatus
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import revisions
from skep.manager.orchestration.services.instances import list_affected, update_instances
from tests.unit.manager.api.control.memorystore import MemoryStore

RUNNING = TaskStatus(state=TaskState.RUNNING)
STARTING = TaskStatus(state=TaskState.STARTING)


def build_spec(name: str, network: str = "", pid: str = "", **fields: Any) -> ServiceSpec:
    container = ContainerSpec(
        network_mode=network and f"service:{network}", pid=pid and f"service:{pid}"
    )
    task = TaskSpec(run=RunSpec(image=name, container=container))
    return ServiceSpec(name=name, task=task, **fields)


class Instance:
    """One slot of a group. Each write is followed by what the leader's trigger adds to it."""

    NODE_ID = NodeId("n")

    def __init__(self, *specs: ServiceSpec) -> None:
        self.store = MemoryStore()
        for spec in specs:
            self.add(spec)

    def write(self, row: Object) -> None:
        def write(tx: Transaction) -> None:
            old = tx.get(type(row), row.id)
            if old is not None:
                tx.update(row)
            elif isinstance(row, Service):
                revisions.create(tx, row)
            else:
                tx.create(row)
            update_instances(tx, list_affected(tx, old, row))

        self.store.transact(write)

    def add(self, spec: ServiceSpec) -> None:
        self.write(
            Service(id=ServiceId(spec.name), name=spec.name, spec=spec, stack_id=StackId("s"))
        )

    def defer(self, spec: ServiceSpec) -> None:
        """Start a deploy that has created the owners of a service, but not the service."""
        update = StackUpdate(
            state=UpdateState.UPDATING,
            revision=1,
            started_at_ns=0,
            services=(
                ServiceChange(name=spec.name),
                *(ServiceChange(name=name, is_waiting=False) for name in owners_of(spec)),
            ),
        )
        stack = StackSpec(name="s", services=(spec,))
        self.write(Stack(id=StackId("s"), name="s", spec=stack, update=update))

    def run(self, id_: str, *owners: str, status: TaskStatus = RUNNING) -> None:
        """Create the task `id_`, which is the name of its service with an optional digit."""
        service = self.store.service(id_.rstrip("0123456789"))
        task = Task(
            id=TaskId(id_),
            service_id=service.id,
            service_name=service.name,
            revision=service.task_revision,
            slot=1,
            node_id=self.NODE_ID,
            owner_task_ids=tuple(map(TaskId, owners)),
        )
        self.write(task)
        self.change(id_, status=status)

    def change(self, id_: str, **fields: Any) -> None:
        self.write(replace(self.get(id_), **fields))

    def get(self, id_: str) -> Task:
        task = self.store.tables.get(Task, id_)
        assert task is not None
        return task

    def list_awaited(self, id_: str = "vpn") -> tuple[str, ...]:
        task = self.get(id_)
        awaited = () if task.instance is None else task.instance.awaited
        assert is_serving(task) == (not awaited)
        return awaited
