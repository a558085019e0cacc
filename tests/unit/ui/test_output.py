"""Tests for log searches in the web UI: filters, limits and notices."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from skep.client import Cluster
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.messages.logs import LogEvent, LogLine, LogStream
from skep.ui.calls import BadRequest
from skep.ui.output import RESULT_LIMIT_BYTES, RESULT_LIMIT_LINES, Lines, SearchEnd, read_logs


def event(task: str, times_ms: Iterable[int], text: bytes = b"x") -> LogEvent:
    lines = (LogLine(time_ns=at * 10**6, stream=LogStream.STDOUT, text=text) for at in times_ms)
    return LogEvent(task_id=TaskId(task), lines=tuple(lines))


class FakeCluster:
    """Serves fixed log events, and records how they were read."""

    clock = SimpleNamespace(wall=lambda: 1000 * SECOND_NS)

    def __init__(self, *events: LogEvent) -> None:
        self.unread = list(events)
        self.query: dict[str, Any] = {}
        self.is_closed = False

    async def logs(self, **query: Any) -> AsyncGenerator[LogEvent, None]:
        self.query = query
        try:
            while self.unread:
                yield self.unread.pop(0)
        finally:
            self.is_closed = True

    def search(self, **params: str) -> list[Lines]:
        async def collect() -> list[Lines]:
            messages = read_logs(cast(Cluster, self), {"stack": "shop", **params})
            return [message async for message in messages]

        return asyncio.run(collect())


def test_search_passes_its_filters_to_the_nodes() -> None:
    cluster = FakeCluster()
    cluster.search(grep="a|b", revision="3", since="60", until_ms="9" * 30)
    assert cluster.query.pop("until_ns") < 2**63
    assert cluster.query == {
        "stacks": ("shop",),
        "pattern": "(?i)a|b",
        "revision": 3,
        "since_ns": 940 * SECOND_NS,
    }
    with pytest.raises(BadRequest, match="must end after"):
        cluster.search(from_ms="5", until_ms="4")


def test_search_stops_at_the_limit_without_skipping_a_line() -> None:
    odd, even = range(1, 4000, 2), range(2, 4000, 2)
    cluster = FakeCluster(event("a", odd), event("b", even), event("c", [5000]), event("d", [6000]))
    *batches, last = cluster.search()
    times_ms = [round(line.time * 1000) for batch in batches for line in batch.lines]
    assert times_ms == list(range(1, RESULT_LIMIT_LINES + 1))
    assert last.end == SearchEnd(is_truncated=True, next_ms=RESULT_LIMIT_LINES + 1)
    assert cluster.unread
    assert cluster.is_closed


def test_long_lines_with_one_timestamp_are_truncated_and_cannot_be_continued() -> None:
    batch, last = FakeCluster(event("a", [1] * 100, b"x" * 2**16)).search()
    assert len(batch.lines) == RESULT_LIMIT_BYTES // 2**16
    assert last.end == SearchEnd(is_truncated=True)


def test_notices_are_merged_and_outlast_later_lines() -> None:
    reason = "node w2 is down"
    down = (
        LogEvent(task_id=TaskId(task), node_name="w2", problem=f"{reason}: {task}", reason=reason)
        for task in "ab"
    )
    last = FakeCluster(*down, event("c", range(RESULT_LIMIT_LINES))).search()[-1]
    assert last == Lines(notices=(f"{reason}: logs of 2 tasks are unavailable",), end=SearchEnd())
