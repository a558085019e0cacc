"""Lifecycle hooks in real containers: their environment, exit status, and at-most-once
execution.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from skep.domain.base import TaskId
from skep.domain.spec.hooks import Hook
from skep.domain.spec.stopping import StopPolicy
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Retryable
from skep.worker.engine.protocol import HookRun, LogQuery, LogReader
from tests.e2e.dockerbench import ADDRESS, NODE, Bench, assignment, eventually, on_bench
from tests.e2e.dockerbench import docker as docker
from tests.support.dockerd import Dockerd

T1 = TaskId("t1")


def run(line: str, name: str = "post_start.0", *, user: str = "", working_dir: str = "") -> HookRun:
    hook = Hook(command=("sh", "-c", line), env=(("B", "2"),), user=user, working_dir=working_dir)
    return HookRun(name=name, hook=hook)


async def read_output(bench: Bench, query: LogQuery | None = None) -> str:
    text = b""
    with contextlib.closing(await bench.engine.logs(T1, query or LogQuery())) as reader:
        while not (chunk := await reader.read()).is_end:
            text += b"".join(line.text + b"\n" for line in chunk.lines)
    return text.decode()


async def follow_until(reader: LogReader, wanted: str) -> str:
    text = ""
    while wanted not in text:
        await reader.more()
        chunk = await reader.read()
        assert not chunk.is_end, text
        text += "".join(f"{line.text.decode()}\n" for line in chunk.lines)
    return text


async def wait_for_output(bench: Bench, wanted: str) -> str:
    with contextlib.closing(await bench.engine.logs(T1, LogQuery(follow=True))) as reader:
        await follow_until(reader, wanted)
    return await read_output(bench)


def test_hook_output_is_merged_by_time(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sh", "-c", "seq 450; exec sleep 1000")
        await bench.wait_for_output("t1", "450")
        follower = await bench.engine.logs(T1, LogQuery(tail=0, follow=True))
        following = asyncio.ensure_future(follow_until(follower, "b"))
        await bench.engine.run_hook(T1, run("echo a; printf b"))
        assert await following == "a\nb\n"
        position = follower.position
        await bench.engine.run_hook(T1, run("echo main >/proc/1/fd/1", "post_start.1"))
        assert await follow_until(follower, "main") == "main\n"
        follower.close()
        await bench.engine.run_hook(T1, run("echo c", "pre_stop.0"))
        await bench.restart()

        lines = [f"{text}\n" for text in (*range(1, 451), "a", "b", "main", "c")]
        assert await read_output(bench) == "".join(lines)
        for tail in (0, 1, 2, 3, 5, 300, 453, 1000):
            expected = lines[max(0, len(lines) - tail) :]
            assert await read_output(bench, LogQuery(tail=tail)) == "".join(expected)
        assert await read_output(bench, LogQuery(position=position, tail=0)) == "main\nc\n"
        with contextlib.closing(await bench.engine.logs(T1, LogQuery(tail=3))) as reader:
            start = reader.position
            since_ns = (await reader.read()).lines[0].time_ns
        for query in (LogQuery(since_ns=since_ns), LogQuery(position=start)):
            assert await read_output(bench, query) == "b\nmain\nc\n"

        stored = bench.places.directory / "t1" / "hooks.log"
        await bench.engine.stop(T1, StopPolicy(signal="SIGKILL", grace_ns=0))
        assert stored.exists()
        assert await bench.engine.leftovers.reclaim(T1)
        assert not stored.exists()

    on_bench(tmp_path, docker, body)


def test_hook_output_ignores_redirected_task_stdout(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        os.mkfifo(tmp_path / "pipe")
        with open(os.open(tmp_path / "pipe", os.O_RDWR | os.O_NONBLOCK), "rb", 0) as pipe:
            mount = Mount(kind=MountKind.BIND, source=str(tmp_path), target="/test")
            line = "exec >/test/pipe; echo ready >&2; exec sleep 1000"
            await bench.run("t1", "sh", "-c", line, mounts=(mount,))
            await bench.wait_for_output("t1", "ready")
            assert await bench.engine.run_hook(T1, run("echo canary")) == ""
            assert not pipe.read()
        assert await read_output(bench) == "ready\ncanary\n"

    on_bench(tmp_path, docker, body)


def test_hooks_run_alongside_main_process(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sh", "-c", "echo begin; exec sleep 1000", env=(("A", "1"),))
        hook = run('echo "$A$B $(id -u) $(pwd)"', user="1000", working_dir="/tmp")
        for _ in range(2):
            assert await bench.engine.run_hook(T1, hook) == ""
        failing = run("echo lost; echo gone; exit 5", "post_start.1")
        assert await bench.engine.run_hook(T1, failing) == "exit code 5: gone"
        assert await wait_for_output(bench, "gone") == "begin\n12 1000 /tmp\nlost\ngone\n"
        missing = await bench.engine.run_hook(T1, run("", "post_start.2", working_dir="/none"))
        assert missing != ""

    on_bench(tmp_path, docker, body)


def test_a_hook_outlives_the_agent_and_runs_once(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        mount = Mount(kind=MountKind.BIND, source=str(tmp_path), target="/test")
        await bench.run("t1", "sleep", "1000", mounts=(mount,))
        hook = run("echo ran; while [ ! -e /test/go ]; do sleep 0.1; done; exit 4")
        waiting = asyncio.ensure_future(bench.engine.run_hook(T1, hook))
        await wait_for_output(bench, "ran")
        waiting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await waiting
        await bench.restart()
        waiting = asyncio.ensure_future(bench.engine.run_hook(T1, hook))
        (tmp_path / "go").touch()
        assert await waiting == "exit code 4"
        await bench.restart()
        assert await bench.engine.run_hook(T1, hook) == "exit code 4"
        assert await read_output(bench) == "ran\n"

    on_bench(tmp_path, docker, body)


def test_hook_runs_if_agent_restarts_before_it_starts(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000")
        hook = run("echo ran")
        task = bench.engine._get(T1)
        await bench.engine._hooks._create(task, hook)
        await bench.restart()
        assert await bench.engine.run_hook(T1, hook) == ""
        assert await wait_for_output(bench, "ran") == "ran\n"

    on_bench(tmp_path, docker, body)


def test_next_hook_kills_previous_hook(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000")
        waiting = asyncio.ensure_future(bench.engine.run_hook(T1, run("echo on; exec sleep 1000")))
        await wait_for_output(bench, "on")
        assert await bench.engine.run_hook(T1, run("exit 0", "pre_stop.0")) == ""
        assert await waiting == "killed by signal 9 (SIGKILL): on"

    on_bench(tmp_path, docker, body)


def test_main_process_exit_terminates_hook(
    tmp_path: Path, docker: Dockerd, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A busy engine can take longer than the default to report the container's exit.
    monkeypatch.setattr("skep.worker.engine.docker.adapters.hooks.OUTPUT_DRAIN_S", 60.0)

    async def body(bench: Bench) -> None:
        await bench.run("t1", "sh", "-c", "until [ -e /hook-started ]; do sleep 0.1; done")
        with pytest.raises(Retryable, match="has exited"):
            await bench.engine.run_hook(T1, run(": > /hook-started; sleep 1000"))

    on_bench(tmp_path, docker, body)


def step(number: int, line: str) -> HookRun:
    hook = Hook(command=("sh", "-c", line), is_per_replica=True)
    return HookRun(name=f"pre_start.{number}", hook=hook, is_pre_start=True)


def test_pre_start_steps_run_before_main_process(tmp_path: Path, docker: Dockerd) -> None:
    """The steps share the task's network and volumes, including anonymous volumes."""

    async def body(bench: Bench) -> None:
        first = step(0, "echo first >/data/a; ip -4 -o address")
        second = step(1, "cat /data/a; exit 3")
        task = assignment(
            *("t1", "sh", "-c", "cat /data/a; exec sleep 1000"),
            on_network=True,
            pre_start=(Hook(command=("false",)), first.hook, second.hook),
            mounts=(Mount(kind=MountKind.VOLUME, target="/data"),),
        )
        await bench.engine.prepare(task, NODE)
        assert await bench.engine.run_hook(T1, first) == ""
        assert await bench.engine.run_hook(T1, second) == "exit code 3: first"
        log = await bench.engine.logs(T1, LogQuery())
        assert [line.text for line in (await log.read()).lines] == [b"first"]
        log.close()
        # The engine starts the task despite the failed step. The steps' output then becomes part of
        # the task's logs.
        await bench.engine.start(T1)
        output = await wait_for_output(bench, "first\nfirst\n")
        assert ADDRESS in output.partition("first\n")[0]
        await eventually(lambda: bench.container_names() == [bench.name("t1")])

    on_bench(tmp_path, docker, body)


def test_stop_before_start_terminates_step(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        long = step(0, "exec sleep 1000")
        await bench.engine.prepare(assignment("t1", "true", pre_start=(long.hook,)), NODE)
        waiting = asyncio.ensure_future(bench.engine.run_hook(T1, long))
        name = f"{bench.name('t1')}.pre_start.0"
        await eventually(lambda: bench.dockerd.inspect(name)["State"]["Status"] == "running")
        waiting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await waiting
        await bench.restart()
        await bench.engine.stop(T1)
        assert bench.dockerd.inspect(name)["State"]["Status"] == "exited"
        await bench.engine.remove(T1)
        assert bench.container_names() == []

    on_bench(tmp_path, docker, body)
