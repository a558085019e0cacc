"""Tests for reclaiming the disk space used by process logs."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Sequence
from pathlib import Path

import pytest

from skep.domain.base import TaskId
from skep.domain.spec.service import LogPolicy
from skep.errors import Retryable
from skep.worker.engine.adapters.sizes import directory_bytes
from skep.worker.engine.process.adapters import logs
from skep.worker.engine.protocol import LogQuery, LogsReclaimed
from tests.unit.worker.engine.process.adapters.harness import (
    Harness,
    eventually,
    run_with_harness,
)

pytestmark = [pytest.mark.slow, pytest.mark.process]

LINES = 100_000
POLICY = LogPolicy(max_bytes=64 * 1024, max_files=20)


def test_a_reclaimed_task_loses_its_logs_but_keeps_its_exit(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        task_id = await harness.run("t1", "sh", "-c", f"seq {LINES}; exit 3")
        await harness.engine.wait(task_id)
        saved: list[bytes] = []

        async def save_logs(task_ids: Sequence[TaskId]) -> None:
            with contextlib.closing(await harness.engine.logs(task_ids[0], LogQuery())) as reader:
                saved.append((await reader.read()).lines[0].text)

        harness.engine.leftovers.save_logs = save_logs
        assert not await harness.engine.leftovers.reclaim(task_id, min_bytes=1 << 20)
        assert await harness.engine.leftovers.reclaim(task_id, min_bytes=LINES)
        assert saved == [b"1"]
        assert directory_bytes(tmp_path) < LINES
        await harness.restart()
        (task,) = await harness.engine.existing()
        assert task.exit is not None
        assert task.exit.exit_code == 3
        assert not await harness.engine.leftovers.reclaim(task_id)
        with pytest.raises(LogsReclaimed):
            await harness.engine.logs(task_id, LogQuery())

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("can_rotate", [True, False])
def test_a_running_task_keeps_only_its_latest_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, can_rotate: bool
) -> None:
    copies: list[Path] = []
    copy = logs._copy

    def copy_unless_full(fd: int, start: int, end: int, to: Path) -> None:
        copies.append(to)
        if not can_rotate:
            raise OSError(errno.ENOSPC, "No space left on device")
        copy(fd, start, end, to)

    monkeypatch.setattr(logs, "_copy", copy_unless_full)

    async def body(harness: Harness) -> None:
        script = f"seq {LINES}; touch {tmp_path}/done; until [ -e {tmp_path}/go ]; do sleep 0.01; "
        task_id = await harness.run("t1", "sh", "-c", f"{script}done; echo last", log=POLICY)
        await eventually(lambda: bool(copies) and (tmp_path / "done").exists())
        with pytest.raises(Retryable, match="still running"):
            await harness.engine.leftovers.reclaim(task_id)
        assert len([_ async for _ in harness.engine.leftovers.remove_rotated_logs()]) == 1
        assert directory_bytes(tmp_path) < 2 * POLICY.max_bytes
        (tmp_path / "go").touch()
        await harness.engine.wait(task_id)
        reader = await harness.engine.logs(task_id, LogQuery(tail=1))
        assert [line.text for line in (await reader.read()).lines] == [b"last"]
        reader.close()
        reader = await harness.engine.logs(task_id, LogQuery(counts_earlier_rotation=True))
        assert (await reader.read()).lost_bytes > LINES
        reader.close()

    run_with_harness(tmp_path, body)
