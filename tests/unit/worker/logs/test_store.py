"""Tests for the store of retained logs, on real files."""

from __future__ import annotations

import asyncio
import errno
import functools
import os
import stat
import subprocess
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, ParamSpec

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.logs import LogFilter, LogRetention
from skep.domain.messages.logs import LogLine
from skep.errors import Rejected, Retryable
from skep.runtime import diskwork
from skep.runtime.pressure import DiskUsage
from skep.worker.engine.protocol import LogChunk
from skep.worker.logs import logfile, reader, store
from skep.worker.logs.adapters.directory import LogDirectory
from skep.worker.logs.core import blocks
from skep.worker.logs.protocol import LossReason
from tests.unit.worker.logs.harness import Node, Source, noise, origin

P = ParamSpec("P")
KIB = 1024
LINES = noise(1500)


def in_loop(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(test(*args, **kwargs))

    return run


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node with small blocks and chunks, so that short logs have many of them."""
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 8 * KIB)
    monkeypatch.setattr(reader, "CHUNK_BYTES", 5 * KIB)
    monkeypatch.setattr(logfile, "TAIL_BYTES", 16 * KIB)
    monkeypatch.setattr(logfile, "_FINISH_BYTES", 8 * KIB)
    return Node(tmp_path)


def count_bytes(lines: list[LogLine]) -> int:
    return sum(len(line.text) + 1 for line in lines)


async def assert_only_the_middle_is_missing(node: Node, task: str) -> None:
    chunks = await node.read_chunks(task)
    assert chunks[0].lines[0] == LINES[0]
    assert chunks[-2].lines[-1] == LINES[-1]
    assert any(chunk.lost_bytes for chunk in chunks)
    expected = 0
    for chunk in chunks[:-1]:
        first = LINES.index(chunk.lines[0])
        assert chunk.lost_bytes == count_bytes(LINES[expected:first])
        expected = first + len(chunk.lines)
        assert [*chunk.lines] == LINES[first:expected]


@in_loop
async def test_a_log_survives_a_restart_in_private_files(node: Node) -> None:
    source = Source(LINES)
    await node.store.retain(origin("a"), source)
    await node.store.retain(origin("a"), Source(LINES[:1]))
    (node.path / ".b.log.new").write_bytes(b"the copy that a crash interrupted")
    node.restart()
    assert await node.read("a") == LINES
    (log,) = await node.store.list_logs(["shop"])
    assert (log.origin, log.first_line_at_ns, log.last_line_at_ns) == (origin("a"), 1000, 2499)
    assert source.is_closed
    assert not await node.store.list_logs(["other"])
    modes = {path.name: path.stat().st_mode & 0o777 for path in (node.path, *node.path.iterdir())}
    assert modes == {"logs": 0o700, "a.log": 0o600}


@in_loop
async def test_unusual_lines(node: Node) -> None:
    texts = [b"", b"\xff\x00\r", b"x" * (blocks.MAX_LINE_BYTES + 1), b"a\nb", b""]
    times = [2**63 - 1, -(2**63), 0, 5, 4]
    lines = [replace(LINES[0], text=t, time_ns=at) for t, at in zip(texts, times, strict=True)]
    await node.store.retain(origin("a"), Source(lines))
    await node.store.retain(origin("empty"), Source())
    read = await node.read("a")
    assert [line.text for line in read] == [*texts[:2], texts[2][1:], b"x", b"a", b"b", b""]
    assert [line.time_ns for line in read] == [*times[:2], 0, 0, 5, 5, 4]
    assert await node.read("a", LogFilter(pattern="^$")) == [lines[0], lines[-1]]
    assert await node.read("empty", tail=3) == []


@pytest.mark.slow
@in_loop
async def test_filters_tails_and_positions(node: Node) -> None:
    await node.store.retain(origin("a"), Source(LINES[:600]))
    cases = {
        LogFilter(): LINES[:600],
        LogFilter(pattern=r"^\d*7 "): LINES[7:600:10],
        LogFilter(pattern=r"\A3 "): LINES[3:4],
        LogFilter(pattern="absent"): [],
        LogFilter(since_ns=1200, until_ns=1450): LINES[200:450],
        LogFilter(pattern="00 ", until_ns=1301): LINES[100:301:100],
    }
    for query, expected in cases.items():
        for tail in (None, 0, 1, 120, 10**9):
            wanted = expected if tail is None else expected[max(len(expected) - tail, 0) :]
            chunks = await node.read_chunks("a", query, tail)
            assert [line for chunk in chunks for line in chunk.lines] == wanted
            assert not any(chunk.lost_bytes for chunk in chunks)
            for index in {0, len(chunks) // 2}:
                seen = sum(len(chunk.lines) for chunk in chunks[: index + 1])
                assert await node.read("a", query, tail, chunks[index].position) == wanted[seen:]


@in_loop
async def test_reads_are_bounded(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    await node.store.retain(origin("a"), Source(LINES))
    assert max(count_bytes([*chunk.lines]) for chunk in await node.read_chunks("a")) < 5 * KIB
    monkeypatch.setattr(reader, "READ_S", 0)
    # Each read now searches one slice, which is smaller than a block for an expensive pattern.
    cheap = await node.read_chunks("a", LogFilter(pattern="z"))
    expensive = await node.read_chunks("a", LogFilter(pattern="z{999}y{999}x{999}"))
    assert 15 < len(cheap) < len(expensive) / 4


@pytest.mark.slow
@in_loop
async def test_a_corrupt_byte_loses_at_most_one_block(node: Node) -> None:
    lines = LINES[:300]
    await node.store.retain(origin("a"), Source(lines))
    path = node.path / "a.log"
    data = path.read_bytes()
    header = data.index(b"SKLOG")
    for offset in (0, 20, header, header + 20, *range(500, len(data), 1499), len(data) - 1):
        path.write_bytes(data[:offset] + bytes([data[offset] ^ 0x55]) + data[offset + 1 :])
        node.restart()
        chunks = await node.read_chunks("a")
        read = [line for chunk in chunks for line in chunk.lines]
        assert set(read) <= set(lines)
        assert len(read) >= 220
        assert count_bytes(read) + sum(chunk.lost_bytes for chunk in chunks) == count_bytes(lines)
        if read != lines:
            assert await node.list_losses() == [(LossReason.CORRUPT, 1, True)]


@in_loop
async def test_truncated_and_foreign_files(node: Node, tmp_path: Path) -> None:
    for task in "ab":
        await node.store.retain(origin(task), Source(LINES))
    os.truncate(node.path / "a.log", 40 * KIB)
    (node.path / "b.log").rename(tmp_path / "outside")
    (node.path / "b.log").symlink_to(tmp_path / "outside")
    (node.path / ".c.log.new").symlink_to(tmp_path / "victim")
    os.mkfifo(node.path / "d.log")
    (node.path / "losses").write_bytes(b"garbage")
    node.restart()
    await node.store.retain(origin("c"), Source(LINES[:1]))
    assert await node.list_tasks() == ["a", "c"]
    assert (await node.read("a"))[:500] == LINES[:500]
    assert await node.list_losses() == [(LossReason.CORRUPT, 1, True)]
    assert stat.S_ISREG((tmp_path / "outside").stat().st_mode)
    assert not (tmp_path / "victim").exists()


@in_loop
async def test_logs_expire_only_once_the_limits_are_known(node: Node) -> None:
    for task in "abc":
        node.clock.now_ns += LogRetention().max_age_ns
        await node.store.retain(origin(task), Source(LINES[:5]))
    assert await node.list_tasks() == ["a", "b", "c"]
    opened = await node.store.open(TaskId("a"), LogFilter())
    await node.store.enforce(LogRetention())
    with pytest.raises(Rejected, match="deleted while it was being read"):
        await opened.read()
    node.restart()
    assert await node.list_tasks() == ["c"]
    assert await node.list_losses() == [(LossReason.EXPIRED, 2, False)]
    await node.store.remove_owners(["shop"])
    node.restart()
    assert not await node.store.list_owners()
    assert [path.name for path in node.path.iterdir()] == ["losses"]


@pytest.mark.parametrize("limit", [12 * KIB, 60 * KIB])
@in_loop
async def test_a_log_above_the_limit_keeps_its_start_and_end(node: Node, limit: int) -> None:
    await node.store.enforce(LogRetention(max_size_bytes=limit))
    await node.store.retain(origin("a"), Source(LINES))
    node.restart()
    assert limit // 2 < (node.path / "a.log").stat().st_size <= limit
    await assert_only_the_middle_is_missing(node, "a")
    assert await node.list_losses() == [(LossReason.SIZE_LIMIT, 1, True)]


@in_loop
async def test_a_reader_continues_after_a_trim(node: Node) -> None:
    await node.store.retain(origin("a"), Source(LINES))
    opened = await node.store.open(TaskId("a"), LogFilter())
    lines: list[LogLine] = []
    while len(lines) < 1300:
        lines += (await opened.read()).lines
    size = (await node.store.list_logs(["shop"]))[0].size_bytes
    freed = await node.store.reclaim(30 * KIB)
    assert 30 * KIB <= freed == size - (await node.store.list_logs(["shop"]))[0].size_bytes
    while not (chunk := await opened.read()).is_end:
        lines += chunk.lines
    assert lines == LINES


@in_loop
async def test_a_crash_loop_at_the_file_limit(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_FILES", 4)
    await node.store.retain(origin("quiet", "db"), Source(LINES[:1]))
    for number in range(8):
        node.restart()
        await node.store.retain(origin(f"t{number}", has_failed=True), Source([LINES[number]]))
    assert await node.list_tasks() == ["quiet", "t0", "t6", "t7"]
    assert await node.list_losses() == [(LossReason.SIZE_LIMIT, 5, False)]


@in_loop
async def test_a_disk_with_little_room_is_shared(node: Node) -> None:
    node.files.capacity_bytes = 70 * KIB
    await node.store.retain(origin("a"), Source(LINES))
    await assert_only_the_middle_is_missing(node, "a")
    assert await node.list_losses() == [(LossReason.DISK_PRESSURE, 1, True)]
    for number in range(12):
        await node.store.retain(origin(f"n{number}"), Source(LINES[:150]))
        assert await node.files.room_bytes() >= 0
    await node.store.retain(origin("quiet", "db"), Source(LINES[:150]))
    assert await node.read("quiet") == LINES[:150]


@pytest.mark.parametrize(
    ("disk_percent", "free_inodes", "room_mib"),
    [(85, 10**6, 1500), (50, 10**6, -2000), (0, 10**6, 2500), (85, 10, 0)],
)
@in_loop
async def test_room_ends_at_the_agents_threshold(
    tmp_path: Path, disk_percent: int, free_inodes: int, room_mib: int
) -> None:
    usage = DiskUsage("", 1, 7000 << 20, 3000 << 20, 1000, free_inodes)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("skep.runtime.space.read_disk", lambda path: usage)
        room_bytes = await LogDirectory(tmp_path, disk_percent).room_bytes()
    assert round(room_bytes / 2**20) == room_mib


@in_loop
async def test_a_full_disk(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(fd: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "full")

    await node.store.retain(origin("a"), Source(LINES))
    with monkeypatch.context() as patch:
        patch.setattr(diskwork, "write_all", fail)
        await node.store.retain(origin("b"), Source(LINES))
        assert await node.store.reclaim(1) > 0
        assert not list(node.path.iterdir())
    await node.store.enforce(LogRetention())
    node.restart()
    assert await node.list_losses() == [(LossReason.DISK_PRESSURE, 2, False)]


@in_loop
async def test_an_interrupted_copy_is_kept_until_it_is_replaced(node: Node) -> None:
    await node.store.retain(origin("a"), Source(LINES[:10], Retryable("the engine is down")))
    assert await node.read("a") == LINES[:10]
    assert await node.list_losses() == [(LossReason.NOT_COPIED, 1, True)]
    await node.store.retain(origin("a"), Source(LINES))
    assert await node.read("a") == LINES
    assert await node.list_losses() == []


@pytest.mark.slow
@pytest.mark.parametrize("copied", [0, 10, len(LINES) - 2, len(LINES)])
@in_loop
async def test_an_interrupted_copy_keeps_its_end_and_shows_its_gap(node: Node, copied: int) -> None:
    await node.store.retain(origin("a"), Source(LINES[:copied], Retryable("slow")), LINES[-5:])
    node.restart()
    assert await node.read("a") == LINES[:copied] + LINES[max(copied, len(LINES) - 5) :]
    assert await node.read("a", tail=1) == LINES[-1:]
    assert any(chunk.lost_bytes for chunk in await node.read_chunks("a"))
    assert await node.list_losses() == [(LossReason.NOT_COPIED, 1, True)]


@in_loop
async def test_a_canceled_copy_is_a_loss(node: Node) -> None:
    with pytest.raises(asyncio.CancelledError):
        await node.store.retain(origin("a"), Source(LINES, asyncio.CancelledError()))
    await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})
    node.restart()
    assert await node.list_losses() == [(LossReason.NOT_COPIED, 1, True)]


@in_loop
async def test_an_owner_that_is_removed_during_a_copy(node: Node) -> None:
    class Removing(Source):
        async def more(self) -> None:
            await node.store.remove_owners(["shop"])

    await node.store.retain(origin("a"), Removing(LINES, LogChunk()))
    assert not await node.store.list_owners()
    assert not list(node.path.iterdir())


@in_loop
async def test_rotation_is_reported_where_it_happened(node: Node) -> None:
    source = Source(LINES[:2], LogChunk(lines=(LINES[9],), lost_bytes=700), LogChunk(lost_bytes=5))
    await node.store.retain(origin("a"), source)
    chunks = await node.read_chunks("a")
    assert [(chunk.lost_bytes, len(chunk.lines)) for chunk in chunks] == [(0, 2), (700, 1), (5, 0)]
    assert await node.list_losses() == [(LossReason.ROTATED, 1, True)]


@pytest.mark.slow
def test_an_unused_store_loads_nothing(tmp_path: Path) -> None:
    code = """
import asyncio, pathlib, sys, threading
from skep.worker.logs.adapters.directory import LogDirectory
from skep.worker.logs.lazy import LazyLogStore
store = LazyLogStore(None, LogDirectory(pathlib.Path("logs"), 85))
for call in store.enforce(None), store.list_owners(), store.list_logs(["a"]), store.reclaim(1):
    asyncio.run(call)
assert threading.active_count() == 1
assert not {"re2", "skep.worker.logs.store", "skep.worker.logs.core"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
    assert not list(tmp_path.iterdir())
