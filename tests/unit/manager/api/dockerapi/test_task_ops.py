"""Tests for container stats and file copies through the Docker API."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from typing import Any

import pytest

from skep.api import codec
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.messages.execution import (
    ExecMessage,
    ExecOutput,
    TaskAction,
    TaskJob,
    TaskUsage,
    UsageReport,
)
from skep.domain.rows.objects import Cluster
from skep.domain.rows.states import TaskState
from skep.manager.api.dockerapi.context import create_context
from skep.manager.api.dockerapi.messages import Request, Response, Upgrade
from skep.manager.api.dockerapi.service import DockerApiRouter
from skep.manager.api.dockerapi.task_ops import COPY, FILE_HEADER, OBSERVE
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.runtime.env import Env, Service, Stream
from tests.support.simulated import in_simulation
from tests.unit.manager.api.dockerapi.harness import CONFIG
from tests.unit.manager.build import service, task
from tests.unit.manager.fake_raft import FakeRaft

GIB = 1 << 30
S_NS = 1_000_000_000
LIMIT = 5


class FakeNode:
    """A node with four CPUs, on which the task uses half a CPU."""

    def __init__(self) -> None:
        self.operations: list[TaskJob] = []
        self.received = b""

    async def observe(self, stream: Stream) -> None:
        await self._accept(stream)
        for second in range(1, LIMIT):
            usage = TaskUsage(
                cpu_ns=second * S_NS // 2,
                memory_bytes=3 * GIB,
                working_set_bytes=GIB,
                memory_limit_bytes=4 * GIB,
            )
            at_ns = second * S_NS
            report = UsageReport(usage=usage, wall_ns=at_ns, time_ns=at_ns, cpus=4)
            await stream.send(codec.encode(ExecOutput(usage=report)))
        await stream.send(codec.encode(ExecOutput(exit_code=0)))

    async def copy(self, stream: Stream) -> None:
        operation = await self._accept(stream)
        if operation.path == "/nope":
            await stream.send(codec.encode(ExecOutput(data=b"no such file", exit_code=404)))
            return
        if operation.action is TaskAction.READ:
            for chunk in (b"about", b"arch", b"ive"):
                await stream.send(codec.encode(ExecOutput(data=chunk)))
        else:
            while frame := await stream.receive():
                stdin = codec.decode(ExecMessage, frame).input
                assert stdin is not None
                self.received += stdin.data
                if stdin.is_end:
                    break
        await stream.send(codec.encode(ExecOutput(exit_code=0)))

    async def _accept(self, stream: Stream) -> TaskJob:
        operation = codec.decode(ExecMessage, await stream.receive() or b"").job
        assert operation is not None
        self.operations.append(operation)
        await stream.send(codec.encode(ExecOutput()))
        return operation


def send_request(
    method: str,
    path: str,
    query: Mapping[str, str],
    *,
    chunks: Callable[[], AsyncIterator[bytes]] | None = None,
) -> tuple[Response, bytes, FakeNode]:
    """Send a request and return the response, its full body, and the node that served it."""
    results = []

    async def run(env: Env) -> None:
        node = FakeNode()
        store = Store(env)
        FakeRaft(store)
        leader = LeaderClient(env, is_leader=True)
        streams: dict[str, Callable[[Stream], Awaitable[None]]] = {
            OBSERVE: node.observe,
            COPY: node.copy,
        }
        router = DockerApiRouter(
            create_context(env, store, leader, CONFIG, Service(streams=streams))
        )
        await store.update(lambda tx: tx.create(Cluster(id="c1", feature_level=FEATURE_LEVEL)))
        await store.update(lambda tx: tx.create(service("s1", "web")))
        for id_, state in (("t1", TaskState.RUNNING), ("t2", TaskState.FAILED)):
            row = task(id_, state, node_id="w1", slot=int(id_[1]))
            await store.update(partial(Transaction.create, row=row))
        request = Request(method, f"/containers/{path}", query, body_chunks=chunks and chunks())
        response = await router.serve(request)
        assert not isinstance(response, Upgrade)
        body = response.body
        if response.chunks is not None:
            async for chunk in response.chunks:
                body += chunk
        results.append((response, body, node))

    in_simulation(run)
    return results[-1]


def cpu_fraction(report: Any) -> float:
    """Return the usage as a fraction of one CPU, computed the way the Docker CLI does."""
    now, before = report["cpu_stats"], report["precpu_stats"]
    used_at_ns = now["cpu_usage"]["total_usage"] - before["cpu_usage"]["total_usage"]
    system_ns = now["system_cpu_usage"] - before.get("system_cpu_usage", 0)
    return float(used_at_ns / system_ns * now["online_cpus"])


@pytest.mark.parametrize(
    ("query", "count"),
    [({}, LIMIT - 1), ({"stream": "1"}, LIMIT - 1), ({"stream": "0"}, 1)],
)
def test_stats_report_task_usage(query: dict[str, str], count: int) -> None:
    _, body, _ = send_request("GET", "web.1/stats", query)
    reports = [json.loads(line) for line in body.splitlines()]
    assert len(reports) == count
    for report in reports:
        assert cpu_fraction(report) == 0.5
        memory = report["memory_stats"]
        assert memory["usage"] - memory["stats"]["inactive_file"] == GIB
        assert memory["limit"] == 4 * GIB
    assert "system_cpu_usage" in reports[-1]["precpu_stats"]


def test_one_shot_stats_have_no_previous_sample() -> None:
    _, body, _ = send_request("GET", "web.1/stats", {"stream": "false", "one-shot": "true"})
    assert json.loads(body)["preread"].startswith("0001-")


def test_exited_container_has_empty_stats() -> None:
    response, body, node = send_request("GET", "web.2.t2/stats", {})
    assert (response.status, node.operations) == (200, [])
    assert json.loads(body)["memory_stats"] == {}


def test_archive_response_includes_file_stat_header() -> None:
    for method, expected in (("HEAD", b""), ("GET", b"archive")):
        response, body, node = send_request(method, "web.1/archive", {"path": "/srv"})
        assert (response.headers[FILE_HEADER], body) == ("about", expected)
        assert node.operations == [TaskJob(task="t1", action=TaskAction.READ, path="/srv")]


def test_uploaded_archive_reaches_the_node() -> None:
    async def upload() -> AsyncIterator[bytes]:
        for _ in range(3):
            yield bytes(200_000)

    query = {"path": "/srv", "copyUIDGID": "1", "other": "2"}
    response, _, node = send_request("PUT", "web.1/archive", query, chunks=upload)
    assert (response.status, len(node.received)) == (200, 600_000)
    assert node.operations[0].options == (("copyUIDGID", "1"),)


@pytest.mark.slow
def test_error_is_returned_without_reading_whole_archive() -> None:
    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield bytes(1 << 20)

    for method in ("PUT", "GET", "HEAD"):
        response, body, _ = send_request(method, "web.1/archive", {"path": "/nope"}, chunks=endless)
        assert (response.status, json.loads(body)) == (404, {"message": "no such file"})
    assert send_request("PUT", "web.1/archive", {}, chunks=endless)[0].status == 400
