"""How far services are is worked out again for those that have changed, and for no others.

The simulator compares what is remembered with the database while clusters live random lives.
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
from skep.manager.reconciler.index import LiveIndex
from skep.manager.resources.core.status import service_view
from skep.manager.resources.core.status_cache import StatusCache
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from tests.trace.support.instant import InstantClock, InstantStore
from tests.unit.manager.build import node, service, service_spec, task


class Cluster:
    """Two services with a task each, on nodes of their own."""

    def __init__(self) -> None:
        self.store = InstantStore(InstantClock())
        self.index = LiveIndex(cast("Store", self.store), StatusCache)
        for number in (1, 2):
            name = f"s{number}"
            of: dict[str, Any] = {"service_id": name, "node_id": f"n{number}"}
            self.create(node(f"n{number}"))
            self.create(service(name, name, ports=()))
            self.create(task(f"t{number}", TaskState.RUNNING, **of))

    def create(self, row: Any) -> None:
        self.store.commit(lambda tx: tx.create(row))

    def views(self) -> list[ServiceView]:
        """Those of both services; all that is remembered is right."""
        index, tables = self.index.now(), self.store.tables
        found = [index.status_of(tables, tables.get(Service, name)) for name in ("s1", "s2")]
        index.check(tables)
        return found


def _drained(tx: Transaction) -> None:
    row = tx.get(Node, "n1")
    assert row is not None
    tx.update(replace(row, availability=Availability.DRAIN))


def _failed(tx: Transaction) -> None:
    row = tx.get(Task, "t1")
    assert row is not None
    tx.update(replace(row, status=replace(row.status, state=TaskState.FAILED)))


def _scaled(tx: Transaction) -> None:
    row = tx.get(Service, "s1")
    assert row is not None
    tx.update(replace(row, spec=replace(row.spec, replicas=3)))


@pytest.mark.parametrize("change", [_drained, _failed, _scaled])
def test_a_change_concerns_one_service(change: Callable[[Transaction], None]) -> None:
    cluster = Cluster()
    first, second = cluster.views()
    assert first.is_converged
    cluster.store.commit(change)
    changed, same = cluster.views()
    assert not changed.is_converged
    assert same is second


def test_a_successor_that_was_given_up_is_no_problem_of_a_task_that_serves() -> None:
    cluster = Cluster()
    gone = TaskStatus(state=TaskState.REJECTED, error="no such image")
    new = task("t3", desired=DesiredState.SHUTDOWN, service_id="s1", node_id="n1")
    cluster.create(replace(new, status=gone))
    view, _ = cluster.views()
    assert (view.is_converged, view.given_up, view.problems) == (True, 0, ())


def test_a_killed_process_is_a_problem_of_a_service_that_is_as_specified() -> None:
    cluster = Cluster()

    def killed(tx: Transaction) -> None:
        row = tx.get(Task, "t1")
        assert row is not None
        status = replace(row.status, memory_kills=2, memory_killed_at_ns=5)
        tx.update(replace(row, status=status))

    cluster.store.commit(killed)
    view, _ = cluster.views()
    cause = Cause(code=ProblemCode.PROCESSES_KILLED, details=(("processes", "2"),))
    assert view.is_converged
    assert view.problems == (Problem(cause=cause, slots=("web.1",)),)
    assert status_line(view) == (
        "good",
        "Converged: web.1: the kernel OOM-killed 2 processes",
    )


def test_a_network_concerns_all() -> None:
    cluster = Cluster()
    before = cluster.views()
    cluster.create(Network(id=NetworkId("x"), name="x", spec=NetworkSpec(name="x")))
    assert not any(new is old for new, old in zip(cluster.views(), before, strict=True))


def test_a_global_service_is_looked_at_each_time() -> None:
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
    assert is_converged(JobStatus(next_ns=60))
    assert is_converged(JobStatus(is_paused=True))
