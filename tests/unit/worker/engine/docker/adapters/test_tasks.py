"""Tests for container exits when the engine's events arrive late."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import TaskId
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.adapters.container import TrackedTask
from skep.worker.engine.docker.adapters.files import ContainerFiles, ContainerPaths
from skep.worker.engine.docker.adapters.tasks import DockerEngineConfig, TaskTracker
from skep.worker.engine.docker.core.capabilities import EngineCapabilities
from skep.worker.engine.docker.core.create import Owner
from skep.worker.engine.docker.core.records import (
    NODE_LABEL,
    RECORD_FORMAT,
    RECORD_LABEL,
    TASK_LABEL,
    ContainerRecord,
)
from skep.worker.engine.protocol import Exit, Started
from tests.unit.worker.engine.process.adapters.harness import DEADLINE_S, new_env

CONTAINER = "c1"
KILLED = {"Status": "exited", "ExitCode": 137, "OOMKilled": False}


class LateEngine:
    """A fake engine API that emits the event `late` shortly after a container is inspected."""

    def __init__(self, late: str) -> None:
        self._late = late
        self.tasks: TaskTracker | None = None

    async def inspect(self, container: str) -> dict[str, Any]:
        asyncio.get_running_loop().call_later(0.02, self._report)
        return {"Id": container, "State": KILLED}

    def _report(self) -> None:
        assert self.tasks is not None
        self.tasks.on_event({"Action": self._late, "Actor": {"ID": CONTAINER}})


class NoNetwork:
    async def detach(self, task_id: TaskId) -> None: ...


class SignalRecordingApi:
    """A fake engine API that reports a fixed container status and records signals."""

    def __init__(self, status: str) -> None:
        self._status = status
        self.signals: list[str] = []

    async def inspect(self, container: str) -> dict[str, Any]:
        return {"Id": container, "State": {"Status": self._status}}

    async def kill(self, _container: str, signal: str) -> None:
        self.signals.append(signal)


def make_tasks(api: Any, root: Path) -> tuple[TaskTracker, BackgroundWork]:
    """Return a task table that uses the given API, and its background work queue."""
    env, network = new_env(), NoNetwork()
    places = ContainerPaths(root, "n1", root / "run", root / "links")
    setting = DockerEngineConfig(Owner("n1", "cluster"), places, network, Dependencies())  # type: ignore[arg-type]
    work = BackgroundWork(env, "test", 1)
    return TaskTracker(env, api, ContainerFiles(places), work, setting), work


def started_task(exit_: Exit | None = None) -> TrackedTask:
    """Return a task that has started, and has exited if `exit_` is given."""
    record = ContainerRecord(
        format=RECORD_FORMAT,
        task_id=TaskId("t1"),
        name="web",
        container_id=CONTAINER,
        memory_bytes=64,
        started=Started(pid=1, started_at_ns=1),
        exit=exit_,
    )
    return TrackedTask(record)


@pytest.mark.parametrize(
    ("event", "prefix"), [("oom", ""), ("top", "killed by signal 9 (SIGKILL), possibly ")]
)
def test_oom_event_after_exit_confirms_oom_kill(event: str, prefix: str, tmp_path: Path) -> None:
    async def end() -> TrackedTask:
        api = LateEngine(event)
        tasks, work = make_tasks(api, tmp_path)
        api.tasks, task = tasks, started_task()
        tasks.add(task)
        tasks.watch(task)
        tasks.on_event({"Action": "die", "Actor": {"ID": CONTAINER}})
        await asyncio.wait_for(task.ended.wait(), DEADLINE_S)
        await work.close(1.0)
        return task

    exit_ = asyncio.run(end()).record.exit
    assert exit_ is not None
    assert exit_.reason == f"{prefix}out of memory: its limit is 64 bytes (OOM)"


@pytest.mark.parametrize(("status", "signals"), [("exited", []), ("running", ["9"])])
def test_start_event_after_exit_kills_only_running_container(
    status: str, signals: list[str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Podman may emit a task's start event after its exit event."""

    async def report() -> list[str]:
        api = SignalRecordingApi(status)
        tasks, work = make_tasks(api, tmp_path)
        tasks.add(started_task(Exit(exit_code=0, finished_at_ns=2)))
        tasks.on_event({"Action": "start", "Actor": {"ID": CONTAINER}})
        await work.close(DEADLINE_S)
        return api.signals

    assert asyncio.run(report()) == signals
    assert len(caplog.records) == len(signals)


class RunningContainerApi:
    """A fake engine API with one running container that has an unreadable record."""

    async def get_capabilities(self) -> EngineCapabilities:
        return EngineCapabilities(outlives_engine=True)

    async def inspect(self, container: str) -> dict[str, Any]:
        state = {"Status": "running", "StartedAt": "2026-12-22T10:00:00Z", "Pid": 7}
        return {"Id": container, "State": state, "Config": {"Labels": {NODE_LABEL: "n1"}}}


@pytest.mark.parametrize("is_reported", [True, False])
def test_container_found_after_tasks_were_reported_is_marked_late(
    tmp_path: Path, *, is_reported: bool
) -> None:
    async def adopt() -> TaskTracker:
        tasks, work = make_tasks(RunningContainerApi(), tmp_path)
        tasks.is_reported = is_reported
        labels = {TASK_LABEL: "t1", RECORD_LABEL: "damaged"}
        await tasks.on_listing([{"Id": CONTAINER, "State": "running", "Labels": labels}])
        for task in tasks:
            tasks.unwatch(task)
        await work.close(1.0)
        return tasks

    tasks = asyncio.run(adopt())
    task = tasks.find(TaskId("t1"))
    assert task is not None
    assert task.is_running
    assert tasks.late == (["t1"] if is_reported else [])
