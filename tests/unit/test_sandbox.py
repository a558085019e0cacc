"""The sandbox stops real work at its limits, and the process continues afterward."""

from __future__ import annotations

import asyncio
import contextlib
import operator
import os
import signal
from typing import Any

import pytest

from skep.errors import BudgetExceeded, CallError, Code
from skep.runtime import sandbox
from skep.runtime.sandbox import ProcessSandbox
from tests.support.sandbox import NICENESS


def test_a_function_is_interrupted_even_if_it_catches_exceptions() -> None:
    def spin() -> None:
        for _ in range(10**9):
            with contextlib.suppress(Exception):
                sum(range(1000))

    box = ProcessSandbox()
    with pytest.raises(BudgetExceeded, match=r"longer than 0\.01 s"):
        box.run_limited(0.01, spin)
    assert signal.getitimer(signal.ITIMER_VIRTUAL) == (0, 0)
    assert box.run_limited(10, lambda: "next") == "next"


def test_the_timer_stops_when_a_function_raises() -> None:
    with pytest.raises(ZeroDivisionError):
        ProcessSandbox().run_limited(10, lambda: 1 / 0)
    assert signal.getitimer(signal.ITIMER_VIRTUAL) == (0, 0)


@pytest.mark.slow
def test_child_returns_results_and_exceptions() -> None:
    async def run() -> None:
        box = ProcessSandbox(child_niceness=NICENESS)
        assert await box.run_isolated(os.getppid) == os.getpid()
        assert await box.run_isolated(os.nice, 0) == min(os.nice(0) + NICENESS, 19)
        with pytest.raises(ValueError, match="canary"):
            await box.run_isolated(int, "canary")

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "reason"),
    [
        ((bytes, sandbox.MEMORY_LIMIT_BYTES), "more than 384 MiB of memory"),
        # The same string repeated, which pickle stores only once.
        ((operator.mul, ["x" * 1024**2], 9), "expands to more than 8 MiB"),
        ((max, range(10**12)), "more than 1 s of CPU time"),
    ],
    ids=["memory", "result", "cpu"],
)
def test_a_child_is_stopped_at_each_limit(job: tuple[object, ...], reason: str) -> None:
    box = ProcessSandbox(child_cpu_s=1, child_niceness=NICENESS)
    with pytest.raises(BudgetExceeded, match=reason):
        asyncio.run(box.run_isolated(*job))  # type: ignore[arg-type]


def test_a_child_is_reaped_at_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, the next child would start while this one still holds its memory."""
    children, create = list[asyncio.subprocess.Process](), asyncio.create_subprocess_exec

    async def create_and_record(*command: str, **options: Any) -> asyncio.subprocess.Process:
        children.append(await create(*command, **options))
        return children[-1]

    async def run() -> None:
        with pytest.raises(CallError, match=r"too busy .* within 0\.01 s") as raised:
            await ProcessSandbox(child_niceness=NICENESS).run_isolated(signal.pause)
        assert raised.value.code is Code.RESOURCE_EXHAUSTED
        assert [child.returncode for child in children] == [-signal.SIGKILL]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", create_and_record)
    monkeypatch.setattr(sandbox, "DEADLINE_S", 0.01)
    asyncio.run(run())
