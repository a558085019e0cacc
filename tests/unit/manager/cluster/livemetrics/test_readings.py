"""Tests for converting the counters of nodes to readings."""

from __future__ import annotations

import pytest

from skep.client.router_spec import Router, router_spec
from skep.domain.base import SECOND_NS, NodeId, ServiceId, TaskId
from skep.domain.messages.livemetrics import (
    BucketCounts,
    MetricsResponse,
    RouterCounters,
    ServiceCounters,
    TaskCpu,
)
from skep.domain.rows.states import TaskState
from skep.manager.cluster.livemetrics.core.readings import Baselines, Query, Reading, plan_requests
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from tests.unit.manager.build import service, task

WEB, N1, N2, T1 = ServiceId("s1"), NodeId("n1"), NodeId("n2"), TaskId("t1")
QUERIES = (Query(WEB, cpu=True, requests=True),)


def read(*polls: dict[NodeId, MetricsResponse]) -> Reading:
    """Return the reading of the last poll. Both nodes have a router, and n1 has the only task."""
    view, baselines = Transaction(Tables(), 0), Baselines()
    spec = router_spec(Router("process", "traefik"), shares_machine=True)
    view.create(service("s2", "ingress", spec=spec))
    view.create(task(T1, TaskState.RUNNING, node_id=N1))
    for node_id in (N1, N2):
        view.create(task(f"r{node_id}", TaskState.RUNNING, node_id=node_id, service_id="s2"))
    assert not plan_requests(view, ())
    requests = plan_requests(view, QUERIES)
    return [baselines.read(view, QUERIES, requests, poll) for poll in polls][-1][WEB]


def response(at_s: int, count: int, *buckets: BucketCounts, epoch: str = "a") -> MetricsResponse:
    counters = ServiceCounters(service_id=WEB, requests=count, buckets=buckets)
    return MetricsResponse(
        at_ns=at_s * SECOND_NS,
        tasks=(TaskCpu(task_id=T1, cpu_ns=count * SECOND_NS),),
        router=RouterCounters(epoch=epoch, services=(counters,)),
    )


def bucket(requests: int, errors: int, width: int = 12) -> BucketCounts:
    return BucketCounts(
        revision=2, bucket=3, requests=requests, errors=errors, latencies=(0,) * width
    )


def test_zero_differs_from_no_data() -> None:
    assert read({N1: response(1, 7)}) == Reading(missing_routers=frozenset((N1, N2)))
    idle = read({N1: response(1, 7)}, {N1: response(3, 7)})
    assert idle == Reading({T1: 0.0}, {N1: 0.0}, frozenset((N2,)))


def test_a_missed_poll_loses_nothing() -> None:
    reading = read({N1: response(1, 2, bucket(2, 1))}, {}, {N1: response(5, 10, bucket(10, 4))})
    assert (reading.cpus, reading.requests_per_s, reading.buckets) == ({T1: 2}, 2, [bucket(8, 3)])


def test_a_node_cannot_report_the_tasks_of_another() -> None:
    assert not read({N2: response(1, 2)}, {N2: response(5, 10)}).cpus


@pytest.mark.parametrize(
    "second",
    [
        response(12, 9, epoch="restarted"),
        response(12, 1),
        response(10, 9),
        response(500, 9),
        response(12, 2**62),
        response(12, 9, bucket(1, 2)),
        response(12, 9, bucket(1, 0, width=3)),
    ],
)
def test_counters_that_are_not_comparable_are_no_data(second: MetricsResponse) -> None:
    assert read({N1: response(10, 5)}, {N1: second}).requests_per_s is None
