"""The leader's work is linear in the size of the specs, and each step is bounded."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.base import replace
from skep.domain.checks.service import check_ports
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import (
    ExposedPort,
    Placement,
    Port,
    Resources,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.system_memory import DEFAULT_SYSTEM_MEMORY_BYTES
from skep.manager.orchestration.allocator.core.numbers import allocate_ports
from skep.manager.orchestration.dispatcher.core.assignments import SentAssignments
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.orchestrator.core.reconcile import reconcile
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.scheduler.core import budget, volumes
from skep.manager.workloads.stacks.core.releases.progress import RELEASES_LIMIT
from tests.support.effort import measured
from tests.trace.support.events import stage
from tests.trace.support.stacks import shop
from tests.trace.support.stage import Stage, spec
from tests.trace.support.users import ANNA, app, constrain, deploy, mount, route

__all__ = ["stage"]


def count_calls(work: Callable[[], object]) -> int:
    with measured() as effort:
        work()
    return effort.calls


def ordinary(count: int) -> StackSpec:
    """Return a stack that shares no spec, and so no cached result, with those of other sizes."""
    numbers = range(10 * count, 11 * count)
    return shop(
        *(app(f"web{n}", mounts=mount(f"v{n}"), routes=route(1, f"s{n}.org")) for n in numbers)
    )


def test_planning_is_linear_in_services_with_volumes(stage: Stage) -> None:
    small, large = ordinary(15), ordinary(60)
    assert count_calls(lambda: stage.plan(large)) < 4.5 * count_calls(lambda: stage.plan(small))


def test_deploying_is_linear_in_services_with_routes() -> None:
    def measure(count: int) -> int:
        stage = Stage()
        stage.store.on_commit = lambda changes: None
        return count_calls(lambda: deploy(stage, ANNA, ordinary(count)))

    assert measure(60) < 4.5 * measure(15)


def test_ports_are_checked_and_allocated_in_linear_time(stage: Stage) -> None:
    ports = (Port(target=80, published=8080, host_ip=f"10.0.0.{n}") for n in range(1, 201))
    exposed = tuple(ExposedPort(target=n) for n in range(1, 201))
    on_addresses = spec(ports=tuple(ports), exposed=exposed)
    assert count_calls(lambda: check_ports(on_addresses, "spec")) < 20 * 400
    service = stage.create(spec(ports=(Port(target=80),) * 200))
    allocated = replace(service, ports=allocate_ports(service, ()))
    assert allocate_ports(allocated, ()) == allocated.ports
    assert count_calls(lambda: allocate_ports(allocated, ())) < 40 * 200


def test_thousands_of_stored_preferences_do_not_stop_the_scheduler(stage: Stage) -> None:
    preferences = tuple(f"node.labels.a{n}" for n in range(3_000))
    stage.create(spec(replicas=2, placement=Placement(preferences=preferences)))
    stage.settle()
    assert {task.node_id for task in stage.tasks()} == {"n1", "n2"}


def test_expensive_tasks_are_scheduled_in_batches_without_delaying_others(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "SERVICE_STEPS_LIMIT", 5 * 32)
    stage.create(spec("costly", replicas=20, placement=constrain(32)))
    stage.create(spec("web", placement=constrain(1)))
    while stage.step("orchestrator") or stage.step("allocator"):
        pass
    stage.step("scheduler")
    assert sum(task.node_id is not None for task in stage.tasks("costly")) == 5
    assert stage.task("web.1").node_id is not None
    stage.settle()
    assert all(task.node_id for task in stage.tasks("costly"))


@pytest.mark.parametrize("volume", ["data", "{{.Node.ID}}"])
def test_volume_row_never_exceeds_command_size(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, volume: str
) -> None:
    monkeypatch.setattr(volumes, "LOCATIONS_LIMIT_BYTES", 1_000)
    stage.create(app("web", replicas=50, mounts=mount(volume)))
    stage.run()
    waiting = [task for task in stage.tasks() if task.node_id is None]
    assert 0 < len(waiting) < 40
    assert all(volumes.TOO_MANY_LOCATIONS in task.status.error for task in waiting)
    stage.fail("web.1")
    stage.advance(10)
    assert stage.task("web.1").node_id is not None
    assert not stage.task("web.1").is_terminal


def test_many_dependents_are_released_in_batches(stage: Stage) -> None:
    names = [f"web{n}" for n in range(RELEASES_LIMIT + 3)]
    gates = tuple(Dependency(service=name, on="db") for name in names)
    stage.deploy(shop(app("db"), *(app(name, replicas=0) for name in names), dependencies=gates))
    stage.settle()
    stage.work()
    stage.step("stacks")
    assert stage.store.tables.count(Service) == 1 + RELEASES_LIMIT
    stage.run()
    assert stage.store.tables.count(Service) == 1 + len(names)


def test_update_without_capacity_is_linear_in_replicas() -> None:
    def measure(replicas: int) -> int:
        stage = Stage()
        stage.register("n1", memory_bytes=(1 << 40) + DEFAULT_SYSTEM_MEMORY_BYTES)
        policy = UpdatePolicy(parallelism=0, order=UpdateOrder.START_FIRST)
        reservations = Resources(memory_bytes=(1 << 40) // replicas)
        web = spec(replicas=replicas, update=policy, reservations=reservations)
        stage.store.on_commit = lambda changes: None
        stage.create(web)
        stage.run()
        stage.update(with_value(web, "task.run.args", ("new",)))
        for actor in ("orchestrator", "allocator", "scheduler"):
            while stage.step(actor):
                pass
        snapshot = read_snapshot(stage.store.tables, stage.service(), stage.clock.wall())
        calls = count_calls(lambda: reconcile(snapshot))
        assert len(snapshot.capacity_checks) >= replicas
        return calls

    assert measure(64) < 4.5 * measure(16)


def test_assignments_of_same_revision_share_spec(stage: Stage) -> None:
    stage.create(spec(replicas=4, ports=(Port(target=80),)))
    stage.settle()
    tables = stage.store.tables
    [frame] = SentAssignments().update(tables.all(Task), Dependencies(tables))
    assert len({id(assignment.spec) for assignment in frame.assignments}) == 1
    assert len({assignment.task.id for assignment in frame.assignments}) == 4
