"""Whether an owner's task serves, given the state of its dependents."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, ServiceId, StackId, TaskId, replace
from skep.domain.groups import owners_of
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.listening import Listening
from skep.domain.rows.objects import Object, Service, Task, TaskStatus
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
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


def start_pair() -> Instance:
    instance = Instance(build_spec("vpn"), build_spec("app", "vpn"))
    instance.run("vpn")
    assert instance.list_awaited() == ("app",)
    instance.run("app", "vpn")
    assert instance.list_awaited() == ()
    return instance


def test_the_owner_does_not_serve_between_two_tasks_of_a_dependent() -> None:
    instance = start_pair()
    instance.change("app", desired_state=DesiredState.SHUTDOWN)
    assert instance.list_awaited() == ("app",)
    instance.run("app2", "vpn", status=STARTING)
    assert instance.list_awaited() == ("app",)
    instance.change("app2", status=RUNNING)
    assert instance.list_awaited() == ()


def test_the_dependents_of_another_instance_do_not_count() -> None:
    instance = start_pair()
    instance.run("vpn2")
    assert (instance.list_awaited(), instance.list_awaited("vpn2")) == ((), ("app",))


@pytest.mark.parametrize(
    "fields", [{"is_ready": False}, {"is_healthy": False}, {"listening": Listening.AWAITED}]
)
def test_the_end_of_a_chain_withdraws_every_owner(fields: dict[str, Any]) -> None:
    instance = Instance(build_spec("vpn"), build_spec("app", "vpn"), build_spec("log", "app"))
    instance.run("vpn")
    instance.run("app", "vpn")
    instance.run("log", "app")
    assert instance.list_awaited() == ()
    instance.change("log", status=replace(RUNNING, **fields))
    assert (instance.list_awaited(), instance.list_awaited("app")) == (("app",), ("log",))


def test_unknown_health_of_a_dependent_is_that_of_the_instance() -> None:
    instance = start_pair()
    instance.change("app", status=replace(RUNNING, is_health_unknown=True))
    assert (instance.get("vpn").may_be_available, instance.get("vpn").is_available) == (True, False)


def test_a_dependent_that_is_added_counts_once_it_has_been_available() -> None:
    instance = start_pair()
    instance.add(build_spec("log", "vpn"))
    instance.run("log", "vpn", status=STARTING)
    assert instance.list_awaited() == ()
    instance.change("log", status=RUNNING)
    instance.change("log", status=replace(RUNNING, is_healthy=False))
    assert instance.list_awaited() == ("log",)


def test_a_dependent_that_is_started_again_counts_at_once() -> None:
    instance = start_pair()
    instance.change("app", healthy_at_ns=1, desired_state=DesiredState.SHUTDOWN)
    for is_stopped, awaited in ((True, ()), (False, ("app",))):
        instance.write(replace(instance.store.service("app"), is_stopped=is_stopped))
        assert instance.list_awaited() == awaited


@pytest.mark.parametrize("field", ["is_stopped", "is_removing", "done_revision"])
def test_dependents_that_are_not_meant_to_run_do_not_count(field: str) -> None:
    instance = start_pair()
    instance.change("app", status=TaskStatus(state=TaskState.COMPLETE))
    assert instance.list_awaited() == ("app",)
    instance.write(
        replace(instance.store.service("app"), **{field: 1 if "done" in field else True})
    )
    assert instance.list_awaited() == ()


def test_a_new_owner_waits_for_a_dependent_that_does_not_exist_yet() -> None:
    instance = Instance(build_spec("vpn"))
    instance.defer(build_spec("app", "vpn"))
    instance.run("vpn")
    assert instance.list_awaited() == ("app",)


def test_the_rollout_of_an_owner_does_not_wait_for_a_dependent_that_waits_for_it() -> None:
    instance = Instance(build_spec("vpn"))
    changed = build_spec("vpn")
    changed = replace(changed, task=replace(changed.task, run=RunSpec(image="vpn:2")))
    instance.store.transact(lambda tx: revisions.change(tx, instance.store.service("vpn"), changed))
    instance.defer(build_spec("app", "vpn"))
    instance.run("vpn")
    assert instance.list_awaited() == ()
