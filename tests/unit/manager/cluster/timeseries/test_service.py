"""Managers accept reports from nodes, replicate them, and serve queries."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from skep.api import codec
from skep.domain.base import SECOND_NS, ClusterId, NodeId, StackId, replace
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.history import (
    LATENCY_BOUNDS_S,
    MEASURES,
    STEP_S,
    GetHistoryRequest,
    GetHistoryResponse,
    HistoryReport,
    HistoryScope,
    Sample,
    SampleBatch,
    Subject,
)
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.samples import pack_batch
from skep.domain.spec.service import StackSpec
from skep.domain.tasktext import Text
from skep.errors import CallError, Code, Rejected
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.timeseries import service as timeseries
from skep.manager.cluster.timeseries.adapters.database import Database
from skep.manager.cluster.timeseries.adapters.threaded import ThreadedDatabase
from skep.manager.cluster.timeseries.core import downsampling
from skep.manager.cluster.timeseries.core.annotations import annotation_for
from skep.manager.cluster.timeseries.core.quantiles import quantile
from skep.manager.cluster.timeseries.queries import LAG_S
from skep.manager.cluster.timeseries.service import (
    GET,
    REPORT,
    REPORT_LIMIT_BYTES,
    TimeSeriesService,
)
from skep.manager.database.store.store import Store
from skep.runtime.env import Env, real_env
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.fake_raft import FakeRaft


class Manager:
    """A leading manager with an on-disk time series database."""

    def __init__(self, env: Env, path: Path | None) -> None:
        self.env = env
        self.store = Store(env)
        FakeRaft(self.store)
        self.leader = LeaderClient(env, is_leader=True)
        disk = None if path is None else ThreadedDatabase(path)
        self.history = TimeSeriesService(env, self.store, self.leader, "m1", disk)
        self.calls = self.history.handlers()

    async def report(
        self, node_id: str, *samples: Sample, ahead_s: int = 0, age_s: int = 0
    ) -> None:
        """Send a node's report for the last complete sampling step, or `age_s` earlier."""
        now_s = self.env.wall() // SECOND_NS + ahead_s
        at_s = (now_s - LAG_S - age_s) // STEP_S * STEP_S - STEP_S
        identity = Identity(cluster_id=ClusterId("c1"), role=Role.WORKER, name=node_id)
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        batch = SampleBatch(at_s=at_s, samples=tuple(samples))
        report = HistoryReport(now_s=now_s, packed_batches=(pack_batch(batch),))
        await self.calls[REPORT](codec.encode(report))

    async def query(self, scope: HistoryScope, *names: str, **fields: Any) -> GetHistoryResponse:
        fields = {"since_s": 60, "step_s": 5} | fields
        request = GetHistoryRequest(scope=scope, names=names, **fields)
        return codec.decode(GetHistoryResponse, await self.calls[GET](codec.encode(request)))

    async def highest(self, scope: HistoryScope, measure: str) -> dict[str, float]:
        """Return the maximum of each series for a measure."""
        response = await self.query(scope)
        return {
            series.name: max(point for point in series.points if point == point)
            for series in response.series
            if series.measure == measure
        }


def run(directory: Path, *bodies: Callable[[Manager], Coroutine[Any, Any, None]]) -> None:
    """Run each body against the same database, restarting the manager in between."""

    async def run_one(body: Callable[[Manager], Coroutine[Any, Any, None]]) -> None:
        manager = Manager(real_env("m1", None, None), directory / "history.db")  # type: ignore[arg-type]
        running = asyncio.ensure_future(manager.history.run())
        await manager.history.is_open.wait()
        await body(manager)
        running.cancel()
        await manager.history.close()

    for body in bodies:
        asyncio.run(run_one(body))


def task_sample(name: str, slot: str, cpu: float) -> Sample:
    rest = (0.0,) * (len(MEASURES[Subject.TASK]) - 1)
    return Sample(subject=Subject.TASK, service=name, name=slot, values=(cpu, *rest))


def test_queries_for_services_stacks_tasks_and_nodes(tmp_path: Path) -> None:
    async def body(manager: Manager) -> None:
        shop = Stack(id=StackId("k1"), name="shop", spec=StackSpec(name="shop"))

        def write(tx: Any) -> None:
            tx.create(shop)
            for number, name in enumerate(("shop_web", "shop_db", "alone")):
                stack_id = None if name == "alone" else shop.id
                spec = service_spec(name)
                tx.create(service(f"s{number}", name, spec=spec, stack_id=stack_id))
            tx.create(replace(node("w1"), id=NodeId("n1")))

        await manager.store.update(write)
        machine = (4.0,) + (0.0,) * (len(MEASURES[Subject.NODE]) - 1)
        node_sample = Sample(subject=Subject.NODE, values=machine)
        await manager.report(
            "n1", task_sample("shop_web", "1", 1.0), task_sample("shop_db", "1", 0.5), node_sample
        )
        # This node's clock is an hour ahead.
        await manager.report(
            "n2", task_sample("shop_web", "2", 2.0), task_sample("alone", "1", 0.1), ahead_s=3600
        )
        assert await manager.highest(HistoryScope.STACKS, "cpu") == pytest.approx({"shop": 3.5})
        assert await manager.highest(HistoryScope.NODES, "cpu") == pytest.approx({"w1": 4.0})
        tasks = await manager.query(HistoryScope.TASKS, "shop_web.2")
        assert {series.name for series in tasks.series} == {"shop_web.2"}
        assert {
            annotation.service
            for annotation in (await manager.query(HistoryScope.SERVICES)).annotations
        } == {*("shop_web", "shop_db", "alone")}
        [annotation] = (await manager.query(HistoryScope.SERVICES, "alone")).annotations
        assert (annotation.kind, annotation.text) == ("release", "revision 1")

    async def after(manager: Manager) -> None:
        assert await manager.highest(HistoryScope.SERVICES, "cpu") == pytest.approx(
            {"shop_web": 3.0, "shop_db": 0.5, "alone": 0.1}
        )

    run(tmp_path, body, after)


def test_manager_replicates_from_all_reachable_peers(tmp_path: Path) -> None:
    async def body(manager: Manager) -> None:
        peers = {name: Manager(manager.env, tmp_path / f"{name}.db") for name in ("m3", "m4")}
        for name, peer in peers.items():
            await peer.report("n1", task_sample(f"at_{name}", "1", 1.0))
        manager.leader.managers = ("m1", "m2", *peers)

        async def call(address: str, method: str, data: bytes, *, deadline_s: float) -> bytes:
            assert address != "m1", "a manager must not call itself"
            if address not in peers:
                raise CallError(Code.UNAVAILABLE, "it is down")
            return await peers[address].calls[method](data)

        manager.leader.call = call  # type: ignore[method-assign, assignment]
        await manager.history._replicate()
        assert await manager.highest(HistoryScope.SERVICES, "cpu") == {"at_m3": 1.0, "at_m4": 1.0}
        for peer in peers.values():
            await peer.history.close()

    run(tmp_path, body)


def test_releases_in_quick_succession_each_get_an_annotation(tmp_path: Path) -> None:
    async def body(manager: Manager) -> None:
        await manager.store.update(lambda tx: tx.create(service()))
        [web] = manager.store.tables.all(Service)
        await manager.store.update(lambda tx: tx.update(replace(web, revision=2, task_revision=2)))
        annotations = (await manager.query(HistoryScope.SERVICES)).annotations
        assert [annotation.text for annotation in annotations] == ["revision 1", "revision 2"]

    run(tmp_path, body)


def test_invalid_or_unavailable_query_reports_the_reason(tmp_path: Path) -> None:
    async def body(manager: Manager) -> None:
        for arguments, message in (
            ({"step_s": 7}, "multiple of 5"),
            ({"since_s": 7200, "step_s": 60}, "multiple of 900"),
            ({"since_s": 3600, "step_s": 0}, "multiple of 5"),
            ({"since_s": 15 * 86400, "step_s": 900}, "14 days"),
        ):
            with pytest.raises(Rejected, match=message):
                await manager.query(HistoryScope.SERVICES, **arguments)
        no_history = Manager(manager.env, None)
        await no_history.report("n1", task_sample("web", "1", 1.0))
        with pytest.raises(CallError, match="history is not available"):
            await no_history.query(HistoryScope.SERVICES)

    run(tmp_path, body)


def test_an_oversized_report_is_acknowledged_without_being_decoded(tmp_path: Path) -> None:
    async def body(manager: Manager) -> None:
        assert await manager.calls[REPORT](bytes(REPORT_LIMIT_BYTES + 1))

    run(tmp_path, body)


def test_annotations() -> None:
    def annotate(old: Any, new: Any) -> tuple[str, Text] | None:
        annotation = annotation_for(old, new, 1, lambda node_id: f"name of {node_id}")
        return None if annotation is None else (annotation.kind, annotation.text)

    web = service(spec=service_spec(replicas=2))
    assert annotate(None, web) == ("release", "revision 1")
    assert annotate(web, replace(web, revision=2, task_revision=2)) == ("release", "revision 2")
    scaled = replace(web, spec=replace(web.spec, replicas=5))
    assert annotate(web, scaled) == ("scaled", "2 to 5 replicas")
    assert annotate(web, replace(web, version=9)) is None
    running = task(state=TaskState.RUNNING, node_id=NodeId("n1"))
    failed = replace(running, status=TaskStatus(state=TaskState.FAILED, error="exit 3"))
    assert annotate(running, failed) == ("crash", "exit 3")
    assert annotate(failed, replace(failed, version=2)) is None
    ready = node()
    assert annotate(ready, replace(ready, state=NodeState.DOWN)) == ("lost", "lost")
    assert annotate(ready, replace(ready, availability=Availability.DRAIN)) == (
        "drained",
        "drained",
    )
    kinds = (Service, Task, Node)
    assert all(annotate(None, row) is None for row in (running, ready) if isinstance(row, kinds))


def test_quantiles_interpolate_between_bucket_bounds() -> None:
    counts = [0.0] * (len(LATENCY_BOUNDS_S) + 1)
    assert math.isnan(quantile(counts, LATENCY_BOUNDS_S, 0.5))
    counts[3], counts[4] = 90.0, 10.0
    assert quantile(counts, LATENCY_BOUNDS_S, 0.5) == pytest.approx(0.025 + 0.025 * 50 / 90)
    assert quantile(counts, LATENCY_BOUNDS_S, 0.99) == pytest.approx(0.095)
    counts[-1] = 1000.0
    assert quantile(counts, LATENCY_BOUNDS_S, 0.99) == LATENCY_BOUNDS_S[-1]


def test_requests_by_protocol_and_revision_are_stored_and_recent(tmp_path: Path) -> None:
    values = (2.0,) * len(MEASURES[Subject.HOST])

    async def report(manager: Manager) -> None:
        await manager.report(
            "n1",
            Sample(subject=Subject.PROTOCOL, service="web", name="a.org sse", values=values),
            Sample(subject=Subject.REVISION, service="web", name="7", values=values),
        )
        await query(manager)

    async def query(manager: Manager) -> None:
        now_s = manager.env.wall() // SECOND_NS
        for scope, name in (
            (HistoryScope.PROTOCOLS, "a.org sse"),
            (HistoryScope.REVISIONS, "web revision 7"),
        ):
            response = await manager.query(scope, "web")
            requests = response.series[0]
            assert (requests.name, requests.points.count(2.0)) == (name, 1)
            assert response.first_at_s + (len(requests.points) - 1) * STEP_S > now_s - 7
            averages = (await manager.query(scope, "web", average=True)).series
            assert [series.points for series in averages[:3]] == [(2.0,), (2.0,), (0.25,)]

    run(tmp_path, report, query)


def test_a_large_query_is_downsampled_or_rejected_before_it_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def report(manager: Manager) -> None:
        await manager.report(
            "n1", *(task_sample("web", str(slot), 1.0) for slot in range(10)), age_s=300
        )

    async def query(manager: Manager) -> None:
        monkeypatch.setattr(downsampling, "POINTS_LIMIT", 10 * 7 * 60)
        assert (await manager.query(HistoryScope.TASKS, "web.1", since_s=1800)).step_s == 5
        response = await manager.query(HistoryScope.TASKS, since_s=600)
        assert (response.step_s, len(response.series[0].points)) == (10, 60)
        # A single result can be the sum of many rows.
        monkeypatch.setattr(downsampling, "RAW_ROWS_LIMIT", 9)
        assert (await manager.query(HistoryScope.SERVICES, since_s=600)).step_s == 60
        monkeypatch.setattr(downsampling, "POINTS_LIMIT", 1)
        monkeypatch.delattr(Database, "read")
        await report(manager)
        with pytest.raises(Rejected, match="select fewer objects"):
            await manager.query(HistoryScope.TASKS, since_s=600)

    run(tmp_path, report, query)


def test_an_account_has_a_limited_number_of_annotations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeseries, "ACCOUNT_ANNOTATIONS_LIMIT", 2)
    # The limit applies to each period.
    monkeypatch.setattr(timeseries, "HOUR_S", 1 << 40)

    async def body(manager: Manager) -> None:
        def write(tx: Any) -> None:
            for owner, number in itertools.product(("dora", "eve", ""), range(3)):
                tx.create(service(f"{owner}{number}", f"{owner}{number}", owner=owner))

        await manager.store.update(write)
        marks = (await manager.query(HistoryScope.SERVICES)).annotations
        assert [mark.service for mark in marks] == ["dora0", "dora1", "eve0", "eve1", "0", "1", "2"]

    run(tmp_path, body)
