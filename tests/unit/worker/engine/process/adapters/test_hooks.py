"""Hooks as real processes: what they have, how they end, and that each runs once."""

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
from tests.unit.worker.engine.process.adapters.workbench import (
    NODE,
    Bench,
    assignment,
    eventually,
    on_bench,
)

pytestmark = pytest.mark.process
T1 = TaskId("t1")


def hook(
    line: str,
    *,
    name: str = "post_start.0",
    is_before: bool = False,
    working_dir: str = "",
    bench: str = "",
) -> HookRun:
    env = (("BENCH", bench), ("B", "2"))
    of = Hook(command=("sh", "-c", line), env=env, working_dir=working_dir)
    return HookRun(name=name, hook=of, is_before=is_before)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ('test "$A$B$PWD" = 12/tmp', ""),
        ("test $SKEP_TASK_SLOT = {{.Task.Slot}}", ""),
        ("echo lost >&2; echo no route; exit 5", "exit code 5: no route"),
        ("kill -9 $$", "killed by signal 9 (SIGKILL)"),
        ("no-such-program", "exit code 127: sh: 1: no-such-program: not found"),
        ("exec >&- 2>&-; exit 3", "exit code 3"),
    ],
)
def test_how_a_hook_ends(tmp_path: Path, line: str, why: str) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000", env=(("A", "1"), ("B", "1")))
        assert await bench.engine.run_hook(T1, hook(line, working_dir="/tmp")) == why

    on_bench(tmp_path, body)


def test_each_runs_once_and_its_output_is_the_tasks(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sh", "-c", "echo begin; sleep 1000")
        await eventually(lambda: bench.output("t1") == "begin\n")
        for name in ("post_start.0", "post_start.0", "post_start.1"):
            assert await bench.engine.run_hook(T1, hook(f"echo {name}", name=name)) == ""
        await eventually(lambda: bench.output("t1") == "begin\npost_start.0\npost_start.1\n")

    on_bench(tmp_path, body)


def test_a_hook_outlives_its_engine_and_runs_once(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000")
        gate = bench.root / "gate"
        os.mkfifo(gate)
        run = hook(f"echo begin; read x <{gate}; echo $x; exit 4")
        waiting = asyncio.ensure_future(bench.engine.run_hook(T1, run))
        await eventually(lambda: bench.output("t1") == "begin\n")
        waiting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await waiting
        await bench.restart()
        waiting = asyncio.ensure_future(bench.engine.run_hook(T1, run))
        with gate.open("w") as opened:
            opened.write("again\n")
        assert await waiting == "exit code 4: again"
        await bench.restart()
        assert await bench.engine.run_hook(T1, run) == "exit code 4: again"
        assert bench.output("t1") == "begin\nagain\n"

    on_bench(tmp_path, body)


@pytest.mark.parametrize("by", ["stop", "next", "end"])
def test_a_hook_ends_with_its_task_or_for_the_next_one(tmp_path: Path, by: str) -> None:
    async def body(bench: Bench) -> None:
        # It outlives its hook, which a stop kills first.
        await bench.run("t1", "sh", "-c", "trap '' TERM; sleep 1000")
        run = hook("sleep 1000 & sleep 1000", bench=str(bench.root))
        waiting = asyncio.ensure_future(bench.engine.run_hook(T1, run))
        await eventually(lambda: len(bench.alive()) >= 2)
        if by == "next":
            assert await bench.engine.run_hook(T1, hook("exit 0", name="pre_stop.0")) == ""
        elif by == "stop":
            await bench.engine.stop(T1, StopPolicy(signal="", grace_ns=SECOND_NS // 2))
        else:
            os.kill(bench.main("t1").pid, 9)
        if by == "next":
            assert await waiting == "killed by signal 9 (SIGKILL)"
        else:
            for ended in (waiting, bench.engine.run_hook(T1, hook("exit 0", name="post_start.1"))):
                with pytest.raises(Retryable, match="has exited"):
                    await ended
        await eventually(lambda: not bench.alive())

    on_bench(tmp_path, body)


def test_what_a_hook_leaves_behind_ends_with_it(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000")
        assert await bench.engine.run_hook(T1, hook("sleep 1000 &", bench=str(bench.root))) == ""
        await eventually(lambda: not bench.alive())

    on_bench(tmp_path, body)


@pytest.mark.parametrize(
    "uid", [0, pytest.param(TASK_UIDS[0], marks=pytest.mark.skipif("os.geteuid() != 0"))]
)
def test_before_the_program(tmp_path: Path, uid: int) -> None:
    """Also as a stack's own user, in a pid namespace of its own."""

    async def body(bench: Bench) -> None:
        user = "nobody" if uid else ""
        await bench.engine.prepare(assignment("t1", "sleep", "1000", user=user, uid=uid), NODE)
        first = hook("id -u; exit 0", name="pre_start.0", is_before=True)
        second = hook("echo gone; exit 1", name="pre_start.1", is_before=True)
        assert await bench.engine.run_hook(T1, first) == ""
        assert await bench.engine.run_hook(T1, second) == "exit code 1: gone"
        assert bench.output("t1") == f"{uid}\ngone\n"
        (found,) = await bench.engine.existing()
        assert found.started is None
        waiting = hook("sleep 1000", name="pre_start.2", is_before=True)
        running = asyncio.ensure_future(bench.engine.run_hook(T1, waiting))
        await eventually(lambda: (bench.root / "t1" / "hook.pre_start.2.main").exists())
        await bench.engine.stop(T1)
        assert await running == "killed by signal 9 (SIGKILL)"

    on_bench(tmp_path, body)


def test_a_stop_ends_a_hook_that_is_slow_to_begin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slowly(*arguments: Any) -> tuple[str, ...]:
        return ("/bin/sh", "-c", 'sleep 0.3; exec "$@"', "sh", *hook_command(*arguments))

    monkeypatch.setattr(hooks, "hook_command", slowly)

    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", "sleep", "1000"), NODE)
        waiting = hook("sleep 1000", name="pre_start.0", is_before=True)
        running = asyncio.ensure_future(bench.engine.run_hook(T1, waiting))
        await eventually(lambda: (bench.root / "t1" / "hook.pre_start.0.lock").exists())
        await bench.engine.stop(T1)
        assert await running == "killed by signal 9 (SIGKILL)"

    on_bench(tmp_path, body)
