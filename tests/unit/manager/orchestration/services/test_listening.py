"""How long tasks without a check are awaited, given what earlier tasks did."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, ServiceId, TaskId, replace
from skep.domain.listening import find_awaited_ports
from skep.domain.rows.listening import Listening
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
SYSLOG = replace(WEB, ports=(Port(target=514, published=514, protocol=Protocol.UDP),))


def with_run(spec: ServiceSpec = WEB, **run: Any) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, run=replace(spec.task.run, **run)))


class History:
    """A service, and the reports of its tasks."""

    def __init__(self, *states: Listening) -> None:
        self.store = MemoryStore()
        service = Service(id=ServiceId("s"), name="web", spec=WEB)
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

    def report(self, slot: int, state: Listening) -> None:
        status = TaskStatus(state=TaskState.RUNNING, listening=state)
        task = replace(self.build_task(slot), status=status)
        self.store.transact(lambda tx: record_listening(tx, task))

    def change(self, spec: ServiceSpec) -> None:
        service = self.get_service()
        self.store.transact(lambda tx: revisions.change(tx, service, spec))

    def find_wait(self, attempt: int = 0) -> tuple[int | None, bool]:
        task = replace(self.build_task(), attempt=attempt)
        policy = self.store.transact(lambda tx: find_policy(tx, task))
        assert policy is not None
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
        ((YES,), WEB, REQUIRED),
        ((YES,), with_run(image="new"), REQUIRED),
        (
            (YES,),
            with_run(mounts=(Mount(kind=MountKind.VOLUME, source="data", target="/data"),)),
            (None, True),
        ),
        ((YES,), with_run(args=("new",)), (60, False)),
        ((YES,), replace(WEB, exposed=(ExposedPort(target=81),)), (60, False)),
        ((YES, WAIVED), WEB, (60, False)),
        ((YES, WAIVED), with_run(image="new"), (60, False)),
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
