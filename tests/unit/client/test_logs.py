"""Tests that each log line is delivered once, even when streams or managers fail."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from skep.api import codec
from skep.client import Cluster, NotFound, Unavailable, connect
from skep.client.cluster import tail_task_logs
from skep.domain.base import TaskId
from skep.domain.messages.logs import LogEvent, LogLine, LogStream, ReadLogsRequest
from skep.errors import CallError, Code, StreamBroken
from tests.support.inprocess import ADDRESSES, InProcessCluster
from tests.support.inprocess.transport import ClientStream


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    cluster.transport.stub("ReadLogs")

    async def main() -> None:
        async with connect(ADDRESSES, env=cluster.env, deadline_s=20.0) as sdk:
            await asyncio.wait_for(script(sdk), 60)

    asyncio.run(main())


def event(text: str, position: str = "", task_id: str = "t1") -> LogEvent:
    lines = (LogLine(time_ns=1, stream=LogStream.STDOUT, text=text.encode()),) if text else ()
    return LogEvent(task_id=TaskId(task_id), lines=lines, position=position)


def inject(stream: ClientStream, *events: LogEvent | Exception | None) -> None:
    for item in events:
        stream.inject(item)


def sent_request(stream: ClientStream) -> ReadLogsRequest:
    return codec.decode(ReadLogsRequest, stream.sent[0])


async def collect(sdk: Cluster, lines: list[str], *, follow: bool) -> None:
    async for log_event in sdk.logs(["web"], tail=5, follow=follow):
        lines += [line.text.decode() for line in log_event.lines]


@pytest.mark.slow
def test_broken_stream_resumes_at_last_position(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        seen: list[str] = []
        reading = asyncio.ensure_future(collect(sdk, seen, follow=True))
        first = await cluster.transport.stream(0)
        assert sent_request(first) == ReadLogsRequest(services=("web",), tail=5, follow=True)
        unavailable = CallError(Code.UNAVAILABLE, "leadership has changed")
        inject(first, event("", "0", "t2"), event("a", "1"), event("b", "2"), unavailable)
        second = await cluster.transport.stream(1)
        assert sent_request(second).positions == (("t1", "2"), ("t2", "0"))
        inject(second, event("c", "3"), StreamBroken("cut"))
        third = await cluster.transport.stream(2)
        assert sent_request(third).positions == (("t1", "3"), ("t2", "0"))
        inject(third, event("d", "4"), None)
        await reading
        assert seen == ["a", "b", "c", "d"]

    run(cluster, script)


def test_permanent_errors_raise_and_retries_are_bounded(
    cluster: InProcessCluster,
) -> None:

    started_at = cluster.now()

    async def script(sdk: Cluster) -> None:
        reading = asyncio.ensure_future(collect(sdk, [], follow=False))
        inject(
            await cluster.transport.stream(0),
            CallError(Code.NOT_FOUND, "there is no service 'web'"),
        )
        with pytest.raises(NotFound):
            await reading
        reading = asyncio.ensure_future(collect(sdk, [], follow=False))
        number = 1
        while not reading.done():
            stream = await asyncio.wait_for(cluster.transport.stream(number), 60)
            inject(stream, CallError(Code.UNAVAILABLE, "no manager leads"))
            number += 1
            for _ in range(20):
                await asyncio.sleep(0)
        with pytest.raises(Unavailable, match="no manager leads"):
            await reading
        assert cluster.now() - started_at < 30

    run(cluster, script)


@pytest.mark.slow
def test_long_lived_stream_resets_retry_deadline(
    cluster: InProcessCluster,
) -> None:

    async def script(sdk: Cluster) -> None:
        reading = asyncio.ensure_future(collect(sdk, [], follow=True))
        for number in range(5):
            stream = await cluster.transport.stream(number)
            cluster.advance(100)
            inject(stream, StreamBroken("cut"))
        await cluster.transport.stream(5)
        assert not reading.done()
        reading.cancel()
        await asyncio.wait((reading,))

    run(cluster, script)


def test_tail_task_logs_returns_last_lines_or_problem(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        reading = asyncio.ensure_future(tail_task_logs(sdk, TaskId("t1"), 2))
        stream = await cluster.transport.stream(0)
        assert sent_request(stream) == ReadLogsRequest(tasks=("t1",), tail=2, hide_secrets=True)
        inject(stream, event("a"), event("b"), event("c"), None)
        lines, problem = await reading
        assert ([line.text for line in lines], problem) == ([b"b", b"c"], "")
        reading = asyncio.ensure_future(tail_task_logs(sdk, TaskId("t1"), 2))
        inject(await cluster.transport.stream(1), CallError(Code.NOT_FOUND, "no such task"))
        assert await reading == ([], "no such task")
        reading = asyncio.ensure_future(tail_task_logs(sdk, TaskId("t1"), 2))
        stream = await cluster.transport.stream(2)
        inject(stream, LogEvent(problem="node w1 does not answer"), None)
        assert await reading == ([], "node w1 does not answer")

    run(cluster, script)
