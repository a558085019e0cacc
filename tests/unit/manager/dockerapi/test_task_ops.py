"""What Docker's clients learn of tasks' usage and processes, and how they copy files."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from typing import Any

import pytest

from skep.api import codec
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
from skep.manager.dockerapi.context import create_context
from skep.manager.dockerapi.messages import Request, Response, Upgrade
from skep.manager.dockerapi.service import DockerApiRouter
from skep.manager.dockerapi.task_ops import COPY, FILE_HEADER, OBSERVE
from skep.manager.leader.client import LeaderClient
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from skep.runtime.env import Env, Service, Stream
from tests.support.simulated import in_simulation
from tests.unit.manager.build import service, task
from tests.unit.manager.dockerapi.test_programs import CONFIG
from tests.unit.manager.fake_raft import FakeRaft

GIB = 1 << 30
S_NS = 1_000_000_000
LIMIT = 5


class Node:
    """The node of a task: it has used half of one of its four processors in each second."""

    def __init__(self) -> None:
        self.jobs: list[TaskJob] = []
        self.received = b""

    async def observe(self, stream: Stream) -> None:
        await self._begin(stream)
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
        job = await self._begin(stream)
        if job.path == "/nope":
            await stream.send(codec.encode(ExecOutput(data=b"no such file", exit_code=404)))
            return
        if job.action is TaskAction.READ:
            for piece in (b"about", b"arch", b"ive"):
                await stream.send(codec.encode(ExecOutput(data=piece)))
        else:
            while frame := await stream.receive():
                given = codec.decode(ExecMessage, frame).input
                assert given is not None
                self.received += given.data
                if given.is_end:
                    break
        await stream.send(codec.encode(ExecOutput(exit_code=0)))

    async def _begin(self, stream: Stream) -> TaskJob:
        job = codec.decode(ExecMessage, await stream.receive() or b"").job
        assert job is not None
        self.jobs.append(job)
        await stream.send(codec.encode(ExecOutput()))
        return job


def asked(
    method: str,
    path: str,
    query: Mapping[str, str],
    *,
    pieces: Callable[[], AsyncIterator[bytes]] | None = None,
) -> tuple[Response, bytes, Node]:
    """The answer to a request, all of its body, and the node that has worked for it."""
    found = []

    async def run(env: Env) -> None:
        node = Node()
        store = Store(env)
        FakeRaft(store)
        leader = LeaderClient(env, is_leader=True)
        streams: dict[str, Callable[[Stream], Awaitable[None]]] = {
            OBSERVE: node.observe,
            COPY: node.copy,
        }
        gateway = DockerApiRouter(
            create_context(env, store, leader, CONFIG, Service(streams=streams))
        )
        await store.update(lambda tx: tx.create(Cluster(id="c1")))
        await store.update(lambda tx: tx.create(service("s1", "web")))
        for id_, state in (("t1", TaskState.RUNNING), ("t2", TaskState.FAILED)):
            row = task(id_, state, node_id="w1", slot=int(id_[1]))
            await store.update(partial(Transaction.create, row=row))
        request = Request(method, f"/containers/{path}", query, body_chunks=pieces and pieces())
        answer = await gateway.serve(request)
        assert not isinstance(answer, Upgrade)
        body = answer.body
        if answer.chunks is not None:
            async for chunk in answer.chunks:
                body += chunk
        found.append((answer, body, node))

    in_simulation(run)
    return found[-1]


def share(report: Any) -> float:
    """The share of one processor, as the `docker` command works it out."""
    now, before = report["cpu_stats"], report["precpu_stats"]
    used = now["cpu_usage"]["total_usage"] - before["cpu_usage"]["total_usage"]
    whole = now["system_cpu_usage"] - before.get("system_cpu_usage", 0)
    return float(used / whole * now["online_cpus"])


@pytest.mark.parametrize(
    ("query", "count"),
    [({}, LIMIT - 1), ({"stream": "1"}, LIMIT - 1), ({"stream": "0"}, 1)],
)
def test_reports_have_the_usage_of_a_task(query: dict[str, str], count: int) -> None:
    _, body, _ = asked("GET", "web.1/stats", query)
    reports = [json.loads(line) for line in body.splitlines()]
    assert len(reports) == count
    for report in reports:
        assert share(report) == 0.5
        memory = report["memory_stats"]
        assert memory["usage"] - memory["stats"]["inactive_file"] == GIB
        assert memory["limit"] == 4 * GIB
    assert "system_cpu_usage" in reports[-1]["precpu_stats"]


def test_one_report_can_be_had_at_once() -> None:
    _, body, _ = asked("GET", "web.1/stats", {"stream": "false", "one-shot": "true"})
    assert json.loads(body)["preread"].startswith("0001-")


def test_a_container_that_has_ended_uses_nothing() -> None:
    answer, body, node = asked("GET", "web.2.t2/stats", {})
    assert (answer.status, node.jobs) == (200, [])
    assert json.loads(body)["memory_stats"] == {}


def test_a_file_comes_with_what_is_known_of_it() -> None:
    for method, expected in (("HEAD", b""), ("GET", b"archive")):
        answer, body, node = asked(method, "web.1/archive", {"path": "/srv"})
        assert (answer.headers[FILE_HEADER], body) == ("about", expected)
        assert node.jobs == [TaskJob(task="t1", action=TaskAction.READ, path="/srv")]


def test_an_archive_reaches_the_node() -> None:
    async def pieces() -> AsyncIterator[bytes]:
        for _ in range(3):
            yield bytes(200_000)

    query = {"path": "/srv", "copyUIDGID": "1", "other": "2"}
    answer, _, node = asked("PUT", "web.1/archive", query, pieces=pieces)
    assert (answer.status, len(node.received)) == (200, 600_000)
    assert node.jobs[0].options == (("copyUIDGID", "1"),)


def test_a_refusal_doesn_t_wait_for_the_archive() -> None:
    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield bytes(1 << 20)

    for method in ("PUT", "GET", "HEAD"):
        answer, body, _ = asked(method, "web.1/archive", {"path": "/nope"}, pieces=endless)
        assert (answer.status, json.loads(body)) == (404, {"message": "no such file"})
    assert asked("PUT", "web.1/archive", {}, pieces=endless)[0].status == 400
