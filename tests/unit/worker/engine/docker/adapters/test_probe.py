"""Tests for health checks in containers."""

from __future__ import annotations

import asyncio
import subprocess
from typing import Any, cast

import pytest

from skep.runtime.env import Env, LoopClock
from skep.worker.engine.docker.adapters import probe


class SlowExecApi:
    """A fake engine API that reports an exec process as running only on the third poll."""

    def __init__(self, pid: int) -> None:
        self.states: list[dict[str, object]] = [
            {"Running": False, "ExitCode": None, "Pid": 0},
            {"Running": False, "ExitCode": None, "Pid": 0},
            {"Running": True, "ExitCode": None, "Pid": pid},
        ]

    async def get(self, path: str) -> dict[str, object]:
        return self.states.pop(0)


class ClockOnlyEnv:
    clock = LoopClock()

    def now(self) -> float:
        return self.clock.now()


def test_a_process_that_starts_after_the_timeout_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe, "is_in_container", lambda container_id, pid: container_id == "c1")
    with subprocess.Popen(("sleep", "600")) as process:
        try:
            api: Any = SlowExecApi(process.pid)
            asyncio.run(probe.kill(api, cast("Env", ClockOnlyEnv()), "e1", "c1"))
            assert process.wait(60.0) == -9
        finally:
            process.kill()
