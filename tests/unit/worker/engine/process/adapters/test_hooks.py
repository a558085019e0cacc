"""Tests for the environment, exit status, and run-once guarantee of process hooks."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.spec.hooks import Hook
from skep.domain.spec.stopping import StopPolicy
from skep.errors import Retryable
from skep.worker.engine.process.adapters import hooks
from skep.worker.engine.process.core.launch import hook_command
from skep.worker.engine.protocol import HookRun
from tests.unit.worker.engine.process.adapters.harness import (
    NODE,
    Harness,
    assignment,
    eventually,
    run_with_harness,
)

pytestmark = [pytest.mark.slow, pytest.mark.process]
T1 = TaskId("t1")


def hook(
    line: str,
    *,
    name: str = "post_start.0",
    is_before: bool = False,
    working_dir: str = "",
    harness: str = "",
) -> HookRun:
    env = (("BENCH", harness), ("B", "2"))
    spec = Hook(command=("sh", "-c", line), env=env, working_dir=working_dir)
    return HookRun(name=name, hook=spec, is_pre_start=is_before)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('test "$A$B$PWD" = 12/tmp', ""),
        ("test $SKEP_TASK_SLOT = {{.Task.Slot}}", ""),
        ("echo lost >&2; echo no route; exit 5", "exit code 5: no route"),
        ("kill -9 $$", "killed by signal 9 (SIGKILL)"),
        ("no-such-program", "exit code 127: sh: 1: no-such-program: not found"),
        ("exec >&- 2>&-; exit 3", "exit code 3"),
    ],
)
def test_hook_failure_messages(tmp_path: Path, line: str, expected: str) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sleep", "1000", env=(("A", "1"), ("B", "1")))
        assert await harness.engine.run_hook(T1, hook(line, working_dir="/tmp")) == expected

    run_with_harness(tmp_path, body)


def test_hook_runs_once_and_writes_to_task_output(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sh", "-c", "echo begin; sleep 1000")
        await eventually(lambda: harness.output("t1") == "begin\n")
        for name in ("post_start.0", "post_start.0", "post_start.1"):
            assert await harness.engine.run_hook(T1, hook(f"echo {name}", name=name)) == ""
        await eventually(lambda: harness.output("t1") == "begin\npost_start.0\npost_start.1\n")

    run_with_harness(tmp_path, body)


def test_a_hook_outlives_its_engine_and_runs_once(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sleep", "1000")
        gate = harness.root / "gate"
        os.mkfifo(gate)
        run = hook(f"echo begin; read x <{gate}; echo $x; exit 4")
        waiting = asyncio.ensure_future(harness.engine.run_hook(T1, run))
        await eventually(lambda: harness.output("t1") == "begin\n")
        waiting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await waiting
        await harness.restart()
        waiting = asyncio.ensure_future(harness.engine.run_hook(T1, run))
        with gate.open("w") as opened:
            opened.write("again\n")
        assert await waiting == "exit code 4: again"
        await harness.restart()
        assert await harness.engine.run_hook(T1, run) == "exit code 4: again"
        assert harness.output("t1") == "begin\nagain\n"

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("trigger", ["stop", "next", "end"])
def test_hook_is_killed_by_stop_task_exit_or_next_hook(tmp_path: Path, trigger: str) -> None:
    async def body(harness: Harness) -> None:
        # The task outlives its hook, which a stop kills first.
        await harness.run("t1", "sh", "-c", "trap '' TERM; sleep 1000")
        run = hook("sleep 1000 & sleep 1000", harness=str(harness.root))
        waiting = asyncio.ensure_future(harness.engine.run_hook(T1, run))
        await eventually(lambda: len(harness.alive()) >= 2)
        if trigger == "next":
            assert await harness.engine.run_hook(T1, hook("exit 0", name="pre_stop.0")) == ""
        elif trigger == "stop":
            await harness.engine.stop(T1, StopPolicy(signal="", grace_ns=SECOND_NS // 2))
        else:
            os.kill(harness.main("t1").pid, 9)
        if trigger == "next":
            assert await waiting == "killed by signal 9 (SIGKILL)"
        else:
            for ended in (
                waiting,
                harness.engine.run_hook(T1, hook("exit 0", name="post_start.1")),
            ):
                with pytest.raises(Retryable, match="has exited"):
                    await ended
        await eventually(lambda: not harness.alive())

    run_with_harness(tmp_path, body)


def test_hook_children_are_killed_when_hook_exits(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sleep", "1000")
        assert (
            await harness.engine.run_hook(T1, hook("sleep 1000 &", harness=str(harness.root))) == ""
        )
        await eventually(lambda: not harness.alive())

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("uid", [0, pytest.param(TASK_UIDS[0], marks=pytest.mark.host("root"))])
def test_pre_start_hooks_run_before_task_starts(tmp_path: Path, uid: int) -> None:
    """Hooks also run as a stack's dedicated user, in a separate PID namespace."""

    async def body(harness: Harness) -> None:
        user = "nobody" if uid else ""
        await harness.engine.prepare(assignment("t1", "sleep", "1000", user=user, uid=uid), NODE)
        first = hook("id -u; exit 0", name="pre_start.0", is_before=True)
        second = hook("echo gone; exit 1", name="pre_start.1", is_before=True)
        assert await harness.engine.run_hook(T1, first) == ""
        assert await harness.engine.run_hook(T1, second) == "exit code 1: gone"
        assert harness.output("t1") == f"{uid or os.geteuid()}\ngone\n"
        (task,) = await harness.engine.existing()
        assert task.started is None
        waiting = hook("sleep 1000", name="pre_start.2", is_before=True)
        running = asyncio.ensure_future(harness.engine.run_hook(T1, waiting))
        await eventually(lambda: (harness.root / "t1" / "hook.pre_start.2.main").exists())
        await harness.engine.stop(T1)
        assert await running == "killed by signal 9 (SIGKILL)"

    run_with_harness(tmp_path, body)


def test_stop_kills_hook_that_is_slow_to_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow_hook_command(*arguments: Any) -> tuple[str, ...]:
        return ("/bin/sh", "-c", 'sleep 0.3; exec "$@"', "sh", *hook_command(*arguments))

    monkeypatch.setattr(hooks, "hook_command", slow_hook_command)

    async def body(harness: Harness) -> None:
        await harness.engine.prepare(assignment("t1", "sleep", "1000"), NODE)
        waiting = hook("sleep 1000", name="pre_start.0", is_before=True)
        running = asyncio.ensure_future(harness.engine.run_hook(T1, waiting))
        await eventually(lambda: (harness.root / "t1" / "hook.pre_start.0.lock").exists())
        await harness.engine.stop(T1)
        assert await running == "killed by signal 9 (SIGKILL)"

    run_with_harness(tmp_path, body)
