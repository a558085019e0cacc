"""How long tasks without a check are awaited, given what earlier tasks did."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, ServiceId, TaskId, replace
from skep.domain.listening import find_awaited_ports
from skep.domain.rows.listening import Listening, ListenPolicy
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.states import TaskState
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.service import (
    ExposedPort,
    HealthCheck,
    HttpRoute,
    Port,
    Protocol,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.orchestration.services import revisions
from skep.manager.orchestration.services.listening import find_policy, record_listening
from tests.unit.manager.api.control.memorystore import MemoryStore

BARE = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))))
WEB = replace(BARE, exposed=(ExposedPort(target=80),))
YES, WAIVED = Listening.YES, Listening.WAIVED
REQUIRED = (300, True)
ROUTED = replace(BARE, routes=(HttpRoute(host="a.test", port=80),))
SYSLOG = replace(WEB, ports=(Port(target=514, published=514, protocol=Protocol.UDP),))


def with_run(spec: ServiceSpec = WEB, **run: Any) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, run=replace(spec.task.run, **run)))


class History:
    """A service, and the reports of its tasks."""

    def __init__(self, *states: Listening, spec: ServiceSpec = WEB) -> None:
        self.store = MemoryStore()
        service = Service(id=ServiceId("s"), name="web", spec=spec)
        self.store.transact(lambda tx: revisions.create(tx, service))
        for slot, state in enumerate(states, 1):
            self.report(slot, state)

    def get_service(self) -> Service:
        service = self.store.transact(lambda tx: tx.get(Service, "s"))
        assert isinstance(service, Service)
        return service

    def build_task(self, slot: int = 1) -> Task:
        service = self.get_service()
        revision = service.task_revision
        return Task(
            id=TaskId("t"), service_id=service.id, service_name="web", revision=revision, slot=slot
        )

    def report(self, slot: int, state: Listening, *open_ports: int) -> None:
        status = TaskStatus(state=TaskState.RUNNING, listening=state, open_ports=open_ports)
        task = replace(self.build_task(slot), status=status)
        self.store.transact(lambda tx: record_listening(tx, task))

    def change(self, spec: ServiceSpec, *, is_rollback: bool = False) -> None:
        service = self.get_service()
        self.store.transact(lambda tx: revisions.change(tx, service, spec, is_rollback=is_rollback))

    def find_policy(self, attempt: int = 0) -> ListenPolicy:
        task = replace(self.build_task(), attempt=attempt)
        policy = self.store.transact(lambda tx: find_policy(tx, task))
        assert policy is not None
        return policy

    def find_wait(self, attempt: int = 0) -> tuple[int | None, bool]:
        policy = self.find_policy(attempt)
        return policy.wait_ns and policy.wait_ns // SECOND_NS, policy.is_required


@pytest.mark.parametrize(
    ("spec", "ports"),
    [
        (BARE, None),
        (replace(WEB, ports=(Port(target=81),)), (80, 81)),
        (replace(BARE, routes=(HttpRoute(host="a.test", port=82),)), (82,)),
        (replace(BARE, labels=(("traefik.http.routers.a.rule", "Host(`a.test`)"),)), (80,)),
        (replace(BARE, ports=(Port(target=53, protocol=Protocol.UDP),)), None),
        (replace(BARE, autoscale=AutoscaleSpec(min_replicas=0, max_replicas=1)), ()),
        (replace(WEB, mode=ServiceMode.REPLICATED_JOB), None),
        (with_run(health=HealthCheck(test=("CMD", "true"))), None),
        (with_run(health=HealthCheck(test=("NONE",))), (80,)),
    ],
)
def test_declared_ports(spec: ServiceSpec, ports: tuple[int, ...] | None) -> None:
    assert find_awaited_ports(spec) == ports


@pytest.mark.parametrize(
    ("states", "spec", "wait"),
    [
        ((), WEB, (30, False)),
        ((), ROUTED, REQUIRED),
        ((WAIVED,), ROUTED, REQUIRED),
        ((YES,), WEB, REQUIRED),
        ((YES,), with_run(image="new"), REQUIRED),
        (
            (YES,),
            with_run(mounts=(Mount(kind=MountKind.VOLUME, source="data", target="/data"),)),
            (None, True),
        ),
        ((YES,), with_run(args=("new",)), REQUIRED),
        ((YES,), replace(WEB, exposed=(ExposedPort(target=81),)), REQUIRED),
        ((YES, WAIVED), WEB, REQUIRED),
        ((YES, WAIVED), with_run(image="new"), REQUIRED),
        ((WAIVED,), WEB, (0, False)),
        ((WAIVED,), replace(WEB, task=replace(WEB.task, force_update=1)), (0, False)),
        ((WAIVED,), with_run(image="new"), (30, False)),
        ((WAIVED,), with_run(SYSLOG, image="new"), (0, False)),
        ((YES,), with_run(SYSLOG, image="new"), REQUIRED),
    ],
)
def test_wait_depends_on_earlier_tasks(
    states: tuple[Listening, ...], spec: ServiceSpec, wait: tuple[int | None, bool]
) -> None:
    history = History(*states)
    history.change(spec)
    assert history.find_wait() == wait


def test_task_that_listens_after_its_wait_makes_later_tasks_wait() -> None:
    history = History(WAIVED)
    history.report(1, YES)
    assert history.find_wait() == REQUIRED


def test_release_is_compared_with_the_last_one_that_completed() -> None:
    history = History(YES)
    history.change(with_run(image="broken"))
    history.change(with_run(image="still-broken"))
    assert history.find_wait() == REQUIRED


def test_each_restart_gets_more_time_to_listen() -> None:
    history = History(YES)
    waits = [history.find_wait(attempt) for attempt in (1, 2, 1000)]
    assert waits == [(600, True), (1200, True), (4800, True)]


def publish(image: str, *targets: int) -> ServiceSpec:
    return with_run(replace(BARE, ports=tuple(Port(target=port) for port in targets)), image=image)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        (publish("2", 80, 514, 9229), (80, 514)),
        (publish("2", 514, 9229), (514,)),
        (replace(ROUTED, exposed=(ExposedPort(target=514),)), (80,)),
        (SYSLOG, ()),
        (publish("2", 8000), ()),
        (publish("2", 9229), None),
    ],
)
def test_open_ports_are_expected_while_they_get_traffic(
    spec: ServiceSpec, expected: tuple[int, ...] | None
) -> None:
    history = History(spec=publish("1", 80, 514, 9229))
    history.report(1, YES, 80, 514)
    history.report(2, YES)  # A worker of the previous release names no ports.
    history.change(spec)
    policy = history.find_policy()
    assert (policy.expected_ports if policy.is_required else None) == expected


@pytest.mark.parametrize(("state", "open_ports"), [(WAIVED, ()), (YES, (80,))])
@pytest.mark.parametrize("is_rollback", [False, True])
def test_only_a_rollback_returns_to_a_version_with_fewer_listeners(
    state: Listening, open_ports: tuple[int, ...], is_rollback: bool
) -> None:
    history = History(spec=publish("1", 80, 443))
    history.report(1, state, *open_ports)
    history.change(publish("2", 80, 443))
    history.report(1, YES, 80, 443)
    released = replace(history.get_service(), update=None)
    history.store.transact(lambda tx: tx.update(released))
    history.change(publish("1", 80, 443), is_rollback=is_rollback)
    policy = history.find_policy()
    assert policy.expected_ports == (open_ports if is_rollback else (80, 443))
    assert (policy.is_required, policy.is_release) == (bool(policy.expected_ports), not is_rollback)
