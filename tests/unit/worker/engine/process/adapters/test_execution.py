"""Tests for running commands in process tasks."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from skep.domain.base import TaskId
from skep.domain.messages.execution import ExecSpec
from skep.worker.engine.process.adapters import execution
from tests.unit.worker.engine.process.adapters.harness import (
    Harness,
    eventually,
    run_with_harness,
)

pytestmark = [pytest.mark.slow, pytest.mark.process]

T1 = TaskId("t1")
SLEEP = ("sleep", "1000")
# Keeps running when its terminal is closed.
IGNORES_SIGHUP = ("nohup", *SLEEP)


def test_a_slow_receiver_gets_all_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(execution, "PAUSE_S", 0.01)

    async def body(harness: Harness) -> None:
        await harness.run("t1", *SLEEP)
        spec = ExecSpec(argv=("head", "-c", "200000", "/dev/zero"))
        running = await harness.engine.exec(T1, spec)
        received = 0
        while (part := await running.receive()).exit_code is None:
            received += len(part.data)
            read_at = time.monotonic()
            await eventually(lambda at=read_at: time.monotonic() > at + 0.05)  # type: ignore[misc]
        await running.close()
        assert received == 200000

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("is_tty", [False, True])
def test_exec_closed_before_it_starts_is_killed(tmp_path: Path, *, is_tty: bool) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", *SLEEP)
        before = len(harness.alive())
        env = (("BENCH", str(tmp_path)),)
        for _ in range(5):
            spec = ExecSpec(argv=IGNORES_SIGHUP, is_tty=is_tty, has_input=True, env=env)
            execution = await harness.engine.exec(T1, spec)
            await execution.close()
        await eventually(lambda: len(harness.alive()) == before)

    run_with_harness(tmp_path, body)
