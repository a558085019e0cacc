"""Service status is recomputed only for services that have changed.

The simulator also compares the cache with the store during randomized runs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest

from skep.domain.base import NetworkId, replace
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Network, Service, Task, TaskStatus
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.jobs import JobStatus, Schedule
from skep.domain.spec.service import NetworkSpec, ServiceMode
from skep.explain.state import status_line
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.resources.core.status_cache import StatusCache
from tests.trace.support.instant import InstantClock, InstantStore
from tests.unit.manager.build import node, service, service_spec, task


class Cluster:
    """Two services with one task each, on separate nodes."""

    def __init__(self) -> None:
        self.store = InstantStore(InstantClock())
        self.index = LiveIndex(cast("Store", self.store), StatusCache)
        for number in (1, 2):
            name = f"s{number}"
            fields: dict[str, Any] = {"service_id": name, "node_id": f"n{number}"}
            self.create(node(f"n{number}"))
            self.create(service(name, name, ports=()))
            self.create(task(f"t{number}", TaskState.RUNNING, **fields))

    def create(self, row: Any) -> None:
        self.store.commit(lambda tx: tx.create(row))

    def views(self) -> list[ServiceView]:
        """Return the views of both services, and verify the cache against the store."""
        index, tables = self.index.now(), self.store.tables
        views = [index.status_of(tables, tables.get(Service, name)) for name in ("s1", "s2")]
        index.check(tables)
        return views


def _drain(tx: Transaction) -> None:
    row = tx.get(Node, "n1")
    assert row is not None
    tx.update(replace(row, availability=Availability.DRAIN))


def _fail(tx: Transaction) -> None:
    row = tx.get(Task, "t1")
    assert row is not None
    tx.update(replace(row, status=replace(row.status, state=TaskState.FAILED)))


def _scale(tx: Transaction) -> None:
    row = tx.get(Service, "s1")
    assert row is not None
    tx.update(replace(row, spec=replace(row.spec, replicas=3)))


@pytest.mark.parametrize("change", [_drain, _fail, _scale])
def test_change_invalidates_only_affected_service(change: Callable[[Transaction], None]) -> None:
    cluster = Cluster()
    first, second = cluster.views()
    assert first.is_converged
    cluster.store.commit(change)
    changed, same = cluster.views()
    assert not changed.is_converged
    assert same is second


def test_abandoned_replacement_is_not_a_problem_while_old_task_runs() -> None:
    cluster = Cluster()
    rejected = TaskStatus(state=TaskState.REJECTED, error="no such image")
    new = task("t3", desired=DesiredState.SHUTDOWN, service_id="s1", node_id="n1")
    cluster.create(replace(new, status=rejected))
    view, _ = cluster.views()
    assert (view.is_converged, view.given_up, view.problems) == (True, 0, ())


def test_oom_kill_is_reported_for_converged_service() -> None:
    cluster = Cluster()

    def record_kills(tx: Transaction) -> None:
        row = tx.get(Task, "t1")
        assert row is not None
        status = replace(row.status, memory_kills=2, memory_killed_at_ns=5)
        tx.update(replace(row, status=status))

    cluster.store.commit(record_kills)
    view, _ = cluster.views()
    cause = Cause(code=ProblemCode.PROCESSES_KILLED, details=(("processes", "2"),))
    assert view.is_converged
    assert view.problems == (Problem(cause=cause, slots=("web.1",)),)
    assert status_line(view) == (
        "good",
        "Converged: web.1: the kernel OOM-killed 2 processes",
    )


def test_network_change_invalidates_all_services() -> None:
    cluster = Cluster()
    before = cluster.views()
    cluster.create(Network(id=NetworkId("x"), name="x", spec=NetworkSpec(name="x")))
    assert not any(new is old for new, old in zip(cluster.views(), before, strict=True))


def test_global_service_status_is_not_cached() -> None:
    cluster = Cluster()
    cluster.create(service("s3", "s3", spec=service_spec("s3", mode=ServiceMode.GLOBAL)))
    index, tables = cluster.index.now(), cluster.store.tables
    both = [index.status_of(tables, tables.get(Service, "s3")) for _ in range(2)]
    assert both[0] == both[1]
    assert both[0] is not both[1]


def test_a_scheduled_job_is_converged_once_its_next_run_is_planned() -> None:
    spec = service_spec(mode=ServiceMode.REPLICATED_JOB, schedule=Schedule(cron="* * * * *"))
    tables = InstantStore(InstantClock()).tables

    def is_converged(job: JobStatus) -> bool:
        return service_view(tables, service(spec=spec, job=job)).is_converged

    assert not is_converged(JobStatus())
    assert is_converged(JobStatus(next_at_ns=60))
    assert is_converged(JobStatus(is_paused=True))
