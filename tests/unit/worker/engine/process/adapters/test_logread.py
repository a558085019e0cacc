"""Tests for reading task logs: timestamps, order, tails, and concurrent file changes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from skep.domain.base import TaskId
from skep.domain.messages.logs import LogLine, LogStream
from skep.domain.spec.service import LogPolicy
from skep.errors import Rejected
from skep.worker.engine.core.lines import PIECE_BYTES
from skep.worker.engine.process.adapters import log_rotator, logs, proc
from skep.worker.engine.process.core import timeline
from skep.worker.engine.process.core.records import MainProcess
from skep.worker.engine.protocol import LogChunk, LogQuery, LogReader
from tests.unit.worker.engine.process.adapters.harness import (
    NODE,
    Harness,
    assignment,
    eventually,
    run_with_harness,
)

pytestmark = [pytest.mark.slow, pytest.mark.process]

T1 = TaskId("t1")
NUMBERS = "i=0; while [ $i -lt 30 ]; do echo $i; i=$((i+1)); done"


async def read_all(harness: Harness, **query: object) -> list[LogLine]:
    reader = await harness.engine.logs(T1, LogQuery(**query))  # type: ignore[arg-type]
    lines: list[LogLine] = []
    while not (chunk := await reader.read()).is_end:
        lines += chunk.lines
    reader.close()
    return lines


def texts(lines: list[LogLine]) -> list[str]:
    return [line.text.decode() for line in lines]


async def follow(reader: LogReader, into: list[LogLine], until: Callable[[], bool]) -> LogChunk:
    """Read until the condition holds, or until the end."""
    while True:
        chunk = await reader.read()
        into += chunk.lines
        if until() or chunk.is_end:
            return chunk
        if not chunk.lines:
            await reader.more()


async def run_to_completion(harness: Harness, *command: str, **kwargs: object) -> None:
    await harness.run("t1", *command, **kwargs)
    await harness.engine.wait(T1)


def test_lines_of_both_streams_in_order_with_their_times(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        before = time.time_ns()
        script = "echo a; sleep 0.25; echo b >>/dev/stderr; sleep 0.25; echo c; printf d"
        await run_to_completion(harness, "sh", "-c", script)
        lines = await read_all(harness)
        assert texts(lines) == ["a", "b", "c", "d"]
        out, err = LogStream.STDOUT, LogStream.STDERR
        assert [line.stream for line in lines] == [out, err, out, out]
        times = [line.time_ns for line in lines]
        assert times == sorted(times)
        assert before - 10**8 <= times[0]
        # A quarter of a second is distinguishable even on a busy machine.
        assert times[1] - times[0] >= 150_000_000
        assert times[2] - times[1] >= 150_000_000
        assert texts(await read_all(harness, since_ns=times[1])) == ["b", "c", "d"]
        assert texts(await read_all(harness, since_ns=times[2] + 1)) == []
        for tail in range(6):
            assert (
                texts(await read_all(harness, tail=tail))
                == ["a", "b", "c", "d"][4 - min(tail, 4) :]
            )

    run_with_harness(tmp_path, body)


def test_follow_from_before_start_until_exit(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.engine.prepare(assignment("t1", "sh", "-c", NUMBERS), NODE)
        reader = await harness.engine.logs(T1, LogQuery(follow=True))
        assert await reader.read() == LogChunk(position=reader.position)
        await harness.engine.start(T1)
        lines: list[LogLine] = []
        await follow(reader, lines, lambda: False)
        assert texts(lines) == [str(number) for number in range(30)]
        reader.close()

    run_with_harness(tmp_path, body)


def test_follow_returns_all_output_of_short_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy machine, a short task can exit before the engine starts watching it."""

    def open_late(main: MainProcess) -> int | None:
        while (fd := open_shim(main)) is not None:
            os.close(fd)
            time.sleep(0.001)
        return None

    open_shim = proc.open_shim
    monkeypatch.setattr(proc, "open_shim", open_late)

    async def body(harness: Harness) -> None:
        await harness.engine.prepare(assignment("t1", "sh", "-c", NUMBERS), NODE)
        reader = await harness.engine.logs(T1, LogQuery(follow=True))
        lines: list[LogLine] = []
        following = asyncio.ensure_future(follow(reader, lines, lambda: False))
        await harness.engine.start(T1)
        async with asyncio.timeout(20.0):
            assert (await following).is_end
        assert texts(lines) == [str(number) for number in range(30)]
        reader.close()

    run_with_harness(tmp_path, body)


def test_follow_ends_when_unstarted_task_is_removed(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.engine.prepare(assignment("t1", "true"), NODE)
        reader = await harness.engine.logs(T1, LogQuery(follow=True))
        following = asyncio.ensure_future(follow(reader, [], lambda: False))
        await asyncio.sleep(0)
        await harness.engine.remove(T1)
        assert (await following).is_end
        with pytest.raises(Rejected):
            await harness.engine.logs(T1, LogQuery())

    run_with_harness(tmp_path, body)


def test_reader_resumes_at_position_of_previous_reader(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sh", "-c", f"{NUMBERS}; printf half; read x </dev/zero")
        first = await harness.engine.logs(T1, LogQuery(follow=True, tail=2))
        lines: list[LogLine] = []
        await follow(first, lines, lambda: texts(lines)[-1:] == ["29"])
        first.close()
        await harness.engine.stop(T1)
        rest = await read_all(harness, position=first.position, tail=0)
        assert texts(rest) == ["half"]
        # An invalid position is ignored: reading lines twice is better than losing them.
        assert len(await read_all(harness, position="99999.0")) == 31

    run_with_harness(tmp_path, body)


def test_output_written_while_engine_is_down_uses_file_mtime(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        script = (
            "echo a; while [ ! -e go ]; do sleep 0.01; done; echo b; echo c; echo d >>/dev/stderr"
        )
        await harness.run("t1", "sh", "-c", script, working_dir=str(tmp_path))
        stamps = times_by_text(await read_first_lines(harness))
        await harness.engine.close()
        (tmp_path / "go").touch()
        stdout = tmp_path / "t1" / "stdout"
        while not (tmp_path / "t1" / "exit").exists():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        (tmp_path / "go").unlink()
        await harness.restart()
        lines = await read_all(harness)
        assert texts(lines) == ["a", "b", "c", "d"]
        assert lines[0].time_ns == stamps["a"]
        changed = stdout.stat().st_mtime_ns
        assert lines[1].time_ns == lines[2].time_ns == changed > stamps["a"]

    run_with_harness(tmp_path, body)


async def read_first_lines(harness: Harness) -> list[LogLine]:
    reader = await harness.engine.logs(T1, LogQuery(follow=True))
    lines: list[LogLine] = []
    await follow(reader, lines, lambda: bool(lines))
    reader.close()
    return lines


def times_by_text(lines: list[LogLine]) -> dict[str, int]:
    return {line.text.decode(): line.time_ns for line in lines}


@pytest.mark.parametrize("corruption", ["missing", "torn", "foreign", "folder"])
def test_corrupt_timeline_falls_back_to_file_mtime(tmp_path: Path, corruption: str) -> None:
    async def body(harness: Harness) -> None:
        await run_to_completion(harness, "sh", "-c", "echo a; sleep 0.2; echo b")
        await harness.restart()
        times = tmp_path / "t1" / "stdout.times"
        content = times.read_bytes()
        times.unlink()
        match corruption:
            case "torn":
                times.write_bytes(content[: 2 * timeline.RECORD_BYTES - 3])
            case "foreign":
                times.write_bytes(b"no such format" * 10)
            case "folder":
                times.mkdir()
        lines = await read_all(harness)
        assert texts(lines) == ["a", "b"]
        assert {line.time_ns for line in lines} == {(tmp_path / "t1" / "stdout").stat().st_mtime_ns}
        if corruption == "folder":
            times.rmdir()

    run_with_harness(tmp_path, body)


def test_no_lines_are_lost_when_task_truncates_its_output(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        script = "for i in 8 9 10 11; do echo e$i >/dev/stderr; echo o$i; sleep 0.4; done"
        await harness.run("t1", "bash", "-c", script)
        reader = await harness.engine.logs(T1, LogQuery(follow=True))
        lines: list[LogLine] = []
        chunk = await follow(reader, lines, lambda: False)
        assert chunk.lost_bytes == 0
        assert [text for text in texts(lines) if text[0] == "o"] == ["o8", "o9", "o10", "o11"]
        assert [text for text in texts(lines) if text[0] == "e"] == ["e8", "e9", "e10", "e11"]
        assert texts(await read_all(harness))[-2:] in (["e11", "o11"], ["o11", "e11"])

    run_with_harness(tmp_path, body)


def test_long_line_is_split_into_chunks(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        length = 3 * PIECE_BYTES + 100
        await run_to_completion(harness, "python3", "-c", f"print('x' * {length}); print('end')")
        lines = await read_all(harness)
        assert [len(line.text) for line in lines] == [PIECE_BYTES] * 3 + [100, 3]
        assert texts(await read_all(harness, tail=1)) == ["end"]

    run_with_harness(tmp_path, body)


def test_slow_reader_is_told_how_many_bytes_rotation_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_rotator, "POLL_INTERVAL_S", 0.001)
    policy = LogPolicy(max_bytes=64 * 1024, max_files=2)

    async def body(harness: Harness) -> None:
        # The task waits for the reader, because bytes dropped before its first line do not count.
        script = (
            "import os,time,sys\nfor i in range(100000):\n print('%06d' % i)\n"
            " if i % 1000 == 0: sys.stdout.flush(); time.sleep(0.003)\n"
            f" while i == 0 and not os.path.exists('{tmp_path}/go'): time.sleep(0.01)"
        )
        await harness.run("t1", "python3", "-c", script, log=policy)
        reader = await harness.engine.logs(T1, LogQuery(follow=True))
        lines: list[LogLine] = []
        await follow(reader, lines, lambda: bool(lines))
        (tmp_path / "go").touch()
        await harness.engine.wait(T1)
        lost_bytes, chunk = 0, LogChunk()
        while not chunk.is_end:
            # Some dropped files may still have been open.
            chunk = await reader.read()
            lost_bytes += chunk.lost_bytes
            lines += chunk.lines
        # All lines are intact, and all missing bytes are counted.
        assert lost_bytes > 0
        gap = lost_bytes // 7
        assert texts(lines)[-1] == "099999"
        assert len(lines) + gap in (100_000, 100_001)

    run_with_harness(tmp_path, body)


def test_no_file_outside_task_directory_is_read_or_written(tmp_path: Path) -> None:
    secret = tmp_path / "secret"

    async def body(harness: Harness) -> None:
        await harness.run("t1", "sh", "-c", "echo up; exec sleep 1000")
        # Once it has written output, the task has opened its files.
        await eventually(lambda: harness.output("t1") == "up\n")
        directory = harness.root / "t1"
        original = secret.read_bytes()
        for name in ("stdout", "stderr", "stdout.1", "stdout.times", "stderr.times"):
            (directory / name).unlink(missing_ok=True)
            (directory / name).symlink_to(secret)
        (directory / "stderr").unlink()
        os.mkfifo(directory / "stderr")
        assert await read_all(harness) == []
        await harness.engine.stop(T1)
        assert await read_all(harness) == []
        assert "secret" not in (await harness.engine.wait(T1)).reason
        assert secret.read_bytes() == original

    secret.write_bytes(b"secret words\n" * 20_000)
    root = tmp_path / "tasks"
    root.mkdir()
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, root, ignore_errors=True)
        run_with_harness(root, body)


def test_marks_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "TIMELINE_LIMIT_BYTES", 40 * timeline.RECORD_BYTES)
    live = tmp_path / "stdout"
    live.touch()
    files = log_rotator.StreamFiles(live, LogPolicy())
    for number in range(300):
        with live.open("ab") as file:
            file.write(b"x\n")
        os.utime(live, ns=(number + 1, number + 1))
        files.poll()
        size = (tmp_path / "stdout.times").stat().st_size
        assert size <= 41 * timeline.RECORD_BYTES
    line = files.load()
    assert [line.time_of(end, 0) for end in (598, 600)] == [299, 300]
    assert 2 <= line.time_of(2, 0) <= 300


def test_slow_rotation_does_not_block_other_tasks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task may retain gigabytes of logs, which take a long time to copy."""
    started, resume, rotate = threading.Event(), threading.Event(), logs.rotate

    def slow_rotate(live: Path, policy: LogPolicy) -> logs.RotationResult | None:
        if live.parent.name == "t1":
            started.set()
            resume.wait()
        return rotate(live, policy)

    monkeypatch.setattr(logs, "rotate", slow_rotate)

    async def body(harness: Harness) -> None:
        policy = LogPolicy(max_bytes=64 * 1024)
        await harness.run("t1", "sh", "-c", "yes | head -c 200000; sleep 1000", log=policy)
        try:
            await eventually(started.is_set)
            async with asyncio.timeout(20):
                await harness.run("t2", "echo", "a")
                await harness.engine.wait(TaskId("t2"))
                reader = await harness.engine.logs(TaskId("t2"), LogQuery())
                assert [line.text for line in (await reader.read()).lines] == [b"a"]
                reader.close()
        finally:
            resume.set()
        await eventually((harness.root / "t1/stdout.1").exists)

    run_with_harness(tmp_path, body)


def test_huge_log_file_does_not_block_other_readers(tmp_path: Path) -> None:
    """A single thread reads the files of all tasks."""

    async def body(harness: Harness) -> None:
        await harness.run("t1", "sh", "-c", "echo a; truncate -s 1T /dev/stdout; sleep 1000")
        live = harness.root / "t1/stdout"
        await eventually(lambda: live.stat().st_size == 1 << 40)
        async with asyncio.timeout(20):
            reader = await harness.engine.logs(T1, LogQuery(tail=3))
        assert (await reader.read()).lines
        reader.close()

    run_with_harness(tmp_path, body)
