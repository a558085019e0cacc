"""Tests for running health checks as real processes."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.spec.service import HealthCheck, Resources
from skep.worker.engine.process.adapters import probe
from tests.support.effort import measured
from tests.unit.worker.engine.process.adapters.harness import (
    Harness,
    eventually,
    run_with_harness,
)

pytestmark = [pytest.mark.slow, pytest.mark.process]
T1 = TaskId("t1")


def check(*test: str, timeout_s: float = 10.0) -> HealthCheck:
    return HealthCheck(test=test, timeout_ns=int(timeout_s * SECOND_NS))


async def start_sleep_task(harness: Harness, **kwargs: object) -> None:
    await harness.run("t1", "sleep", "1000", env=(("BENCH", str(harness.root)),), **kwargs)
    # Wait for both the shim and the task. A process's environment is unreadable during exec.
    await eventually(lambda: len(harness.alive()) == 2)


@pytest.mark.parametrize(
    ("test", "expected"),
    [
        (("CMD", "true"), None),
        (("CMD", "sh", "-c", "test {{.Task.Address}} = 127.9.16.1"), None),
        (("CMD-SHELL", "echo fine; exit 0"), None),
        (("CMD-SHELL", "test $SKEP_TASK_SLOT = 3 && test $(pwd) = /usr"), None),
        (("CMD", "false"), "exit code 1"),
        (("CMD-SHELL", "echo out; echo err >&2; exit 3"), "out\nerr"),
        (("CMD-SHELL", "kill -9 $$"), "killed by a signal"),
        (("CMD", "no-such-program"), "sh: 12: exec: no-such-program: not found"),
    ],
)
def test_probe_output(tmp_path: Path, test: tuple[str, ...], expected: str | None) -> None:
    async def body(harness: Harness) -> None:
        await start_sleep_task(harness, working_dir="/usr")
        assert await harness.engine.probe(T1, check(*test)) == expected

    run_with_harness(tmp_path, body)


def test_probe_is_killed_with_its_children_on_timeout(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await start_sleep_task(harness)
        before = len(harness.alive())
        line = "echo wait; trap '' TERM; sleep 1000 & sleep 1000"
        output = await harness.engine.probe(T1, check("CMD-SHELL", line, timeout_s=0.3))
        assert output == "timed out after 0.3 s: wait"
        await eventually(lambda: len(harness.alive()) == before)

    run_with_harness(tmp_path, body)


def test_canceled_probe_is_killed(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await start_sleep_task(harness)
        before = len(harness.alive())
        for turns in (0, 1, 5, 10_000):
            probing = asyncio.ensure_future(harness.engine.probe(T1, check("CMD", "sleep", "1000")))
            for _ in range(turns):
                await asyncio.sleep(0)
            probing.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await probing
        await eventually(lambda: len(harness.alive()) == before)
        await harness.engine.stop(T1)
        assert await harness.engine.probe(T1, check("CMD", "true")) == "the task is not running"

    run_with_harness(tmp_path, body)


def test_probe_output_is_bounded_and_does_not_block(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await start_sleep_task(harness)
        output = await harness.engine.probe(T1, check("CMD", "yes", timeout_s=0.2))
        assert isinstance(output, str)
        assert output == "timed out after 0.2 s: y"
        # After the probe closes its output, the engine must wait without spinning.
        line = "exec >&- 2>&-; sleep 0.2"
        with measured() as effort:
            assert await harness.engine.probe(T1, check("CMD-SHELL", line)) is None
        assert effort.calls < 5000
        # A child that keeps the output open does not delay the result.
        assert await harness.engine.probe(T1, check("CMD-SHELL", "sleep 1000 & exit 0")) is None

    run_with_harness(tmp_path, body)


@pytest.mark.host("root")
def test_probe_runs_with_user_and_cgroup_of_task(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        limits = Resources(pids=20)
        await start_sleep_task(harness, user="nobody", limits=limits)
        line = "id -un; cat /proc/self/cgroup; exit 1"
        output = await harness.engine.probe(T1, check("CMD-SHELL", line))
        assert isinstance(output, str)
        if "cgroup" in dict(harness.engine.notes)["process.limits"]:
            assert "/t1" in output
        line = "test $(id -un) = nobody"
        assert await harness.engine.probe(T1, check("CMD-SHELL", line)) is None

    run_with_harness(tmp_path, body)


def test_reading_pauses_while_the_account_is_over_its_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(harness: Harness) -> None:
        await start_sleep_task(harness)
        command = ("CMD", "head", "-c", "300000", "/dev/zero")
        monkeypatch.setattr(probe, "charge_output", lambda _: 0.001)
        assert await harness.engine.probe(T1, check(*command)) is None
        monkeypatch.setattr(probe, "charge_output", lambda _: 3600.0)
        assert "timed out" in str(await harness.engine.probe(T1, check(*command, timeout_s=0.3)))

    run_with_harness(tmp_path, body)
