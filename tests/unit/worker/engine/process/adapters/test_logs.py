"""Tests for log rotation while the task keeps writing."""

from __future__ import annotations

import functools
import os
import sys
from pathlib import Path

import pytest

from skep.domain.base import TaskId
from skep.domain.spec.service import LogPolicy
from skep.worker.engine.process.adapters import logs
from skep.worker.engine.protocol import LogQuery
from tests.unit.worker.engine.process.adapters.harness import (
    Harness,
    eventually,
    run_with_harness,
)

pytestmark = pytest.mark.slow


COUNT = 200_000
# Numbered lines, written as fast as possible, show any missing or duplicate byte.
WRITER = f"""\
import os
for start in range(0, {COUNT}, 100):
    os.write(1, b"".join(b"%09d\\n" % n for n in range(start, start + 100)))
"""
POLICY = LogPolicy(max_bytes=64 * 1024, max_files=1000)


def read_stdout_files(directory: Path, policy: LogPolicy) -> bytes:
    """Return the contents of all stdout files, oldest first."""
    live = directory / "stdout"
    older = [logs.rotated_path(live, n) for n in range(policy.max_files - 1, 0, -1)]
    rotated = b"".join(path.read_bytes() for path in older if path.exists())
    with logs.open_regular_file(live) as fd:
        head = logs.first_byte(fd)
    return rotated + live.read_bytes()[head:]


async def read(harness: Harness, task_id: TaskId, tail: int | None = None) -> bytes:
    reader = await harness.engine.logs(task_id, LogQuery(tail=tail))
    output = bytearray()
    while not (chunk := await reader.read()).is_end:
        output += b"".join(line.text + b"\n" for line in chunk.lines)
    reader.close()
    return bytes(output)


def exceeds_limit(live: Path, policy: LogPolicy) -> bool:
    status = logs.stat_regular_file(live)
    return status is not None and logs.is_over_limit(status, policy)


@functools.cache
def expected_output() -> bytes:
    return b"".join(b"%09d\n" % n for n in range(COUNT))


def disable_fallocate(monkeypatch: pytest.MonkeyPatch, *modes: int) -> None:
    """Disable the given fallocate modes, which some file systems do not support."""
    real = logs._fallocate
    monkeypatch.setattr(
        logs,
        "_fallocate",
        lambda fd, mode, length: not any(m & mode for m in modes) and real(fd, mode, length),
    )


@pytest.mark.process
@pytest.mark.parametrize("refused", [(), (logs.FALLOC_FL_COLLAPSE_RANGE,)])
def test_rotation_loses_no_byte_of_a_fast_writer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: tuple[int, ...]
) -> None:
    monkeypatch.setattr("skep.worker.engine.process.adapters.log_rotator.POLL_INTERVAL_S", 0.001)
    disable_fallocate(monkeypatch, *refused)

    async def body(harness: Harness) -> None:
        task_id = await harness.run("t1", sys.executable, "-c", WRITER, log=POLICY)
        assert (await harness.engine.wait(task_id)).exit_code == 0
        assert len(list((tmp_path / "t1").glob("stdout.*"))) >= 3
        assert await read(harness, task_id) == expected_output()
        assert await read(harness, task_id, tail=10_000) == expected_output()[-100_000:]

    run_with_harness(tmp_path, body)


@pytest.mark.process
@pytest.mark.parametrize("max_files", [1, 3])
def test_the_total_size_is_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_files: int
) -> None:
    monkeypatch.setattr("skep.worker.engine.process.adapters.log_rotator.POLL_INTERVAL_S", 0.001)
    policy = LogPolicy(max_bytes=128 * 1024, max_files=max_files)

    async def body(harness: Harness) -> None:
        line = WRITER + "import time\nprint('last', flush=True)\ntime.sleep(1000)\n"
        task_id = await harness.run("t1", sys.executable, "-c", line, log=policy)
        live = tmp_path / "t1" / "stdout"

        def is_written() -> bool:
            try:
                return read_stdout_files(tmp_path / "t1", policy).endswith(b"last\n")
            except FileNotFoundError:  # rotated while it was read
                return False

        await eventually(is_written)
        await eventually(lambda: not exceeds_limit(live, policy))
        files = [live, *(logs.rotated_path(live, n) for n in range(1, max_files))]
        assert [path.exists() for path in files] == [True] * max_files
        assert len(list((tmp_path / "t1").glob("stdout*"))) == max_files + 1
        # On a busy machine, each file may exceed its limit a little.
        assert sum(path.stat().st_size for path in files) <= 1.5 * 128 * 1024 * max_files
        tail = await read(harness, task_id)
        assert (expected_output() + b"last\n").endswith(tail)
        assert len(tail) >= 60 * 1024

    run_with_harness(tmp_path, body)


def test_rotation_works_without_fallocate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disable_fallocate(monkeypatch, logs.FALLOC_FL_COLLAPSE_RANGE, logs.FALLOC_FL_PUNCH_HOLE)
    policy = LogPolicy(max_bytes=64 * 1024, max_files=100)
    live = tmp_path / "stdout"
    written = b""
    fd = os.open(live, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for number in range(40):
        part = b"%07d\n" % number * 1000
        os.write(fd, part)
        written += part
        if exceeds_limit(live, policy):
            logs.rotate(live, policy)
    os.close(fd)
    assert read_stdout_files(tmp_path, policy) == written
    assert len(list(tmp_path.iterdir())) > 3


def test_oversized_file_is_split_across_rotated_files(tmp_path: Path) -> None:
    policy = LogPolicy(max_bytes=64 * 1024, max_files=3)
    written = bytes(range(256)) * 4096
    (tmp_path / "stdout").write_bytes(written)
    logs.rotate(tmp_path / "stdout", policy)
    sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir()}
    assert sizes == {"stdout": 4096, "stdout.1": 64 * 1024, "stdout.2": 64 * 1024}
    assert written.endswith(read_stdout_files(tmp_path, policy))


@pytest.mark.process
def test_the_last_lines_are_complete_while_more_are_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.worker.engine.process.adapters.log_rotator.POLL_INTERVAL_S", 0.0)
    script = "import itertools\nfor n in itertools.count():\n print(n, flush=True)"

    async def body(harness: Harness) -> None:
        task_id = await harness.run("t1", sys.executable, "-c", script)
        await eventually(lambda: (tmp_path / "t1" / "stdout").stat().st_size > 100)
        for _ in range(50):
            numbers = [int(line) for line in (await read(harness, task_id, tail=10)).split()]
            assert numbers == list(range(numbers[0], numbers[0] + 10))

    run_with_harness(tmp_path, body)


@pytest.mark.process
@pytest.mark.parametrize("line", [b"one\n", b"", b"x" * 200_000 + b"\n"])
def test_unterminated_line_is_returned_after_task_exits(tmp_path: Path, line: bytes) -> None:
    prefix = f"{line[:1]!r} * {len(line) - 1} + b'\\n'" if line[1:2] == b"x" else repr(line)
    script = f"import os, signal; os.write(1, {prefix} + b'two'); signal.pause()"

    async def body(harness: Harness) -> None:
        task_id = await harness.run("t1", sys.executable, "-c", script)
        live = tmp_path / "t1" / "stdout"
        await eventually(lambda: live.stat().st_size == len(line) + 3)
        # Long lines are split into chunks.
        assert (await read(harness, task_id)).replace(b"\n", b"") == line.strip()
        assert (await read(harness, task_id, tail=1)).replace(b"\n", b"") == line.strip()
        await harness.engine.stop(task_id)
        assert (await read(harness, task_id)).endswith(b"two\n")
        assert await read(harness, task_id, tail=1) == b"two\n"

    run_with_harness(tmp_path, body)


def test_rotation_only_visits_existing_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One thread rotates the files of all tasks, and a service may allow billions of files."""
    real, visited = logs.rotated_path, list[int]()

    def older(live: Path, number: int) -> Path:
        visited.append(number)
        assert len(visited) < 100
        return real(live, number)

    monkeypatch.setattr(logs, "rotated_path", older)
    live = tmp_path / "stdout"
    for content in (b"a", b"b"):
        live.write_bytes(content * 100_000)
        assert logs.rotate(live, LogPolicy(max_bytes=64 * 1024, max_files=2**31 - 1)) is not None
    assert {path.read_bytes()[:1] for path in tmp_path.glob("stdout.*")} == {b"a", b"b"}
