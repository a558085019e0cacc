"""The kernel decides whether a container runs, while its engine is stopped, hung or forgetful."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import HealthCheck, Resources
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.tasktext import reveal
from skep.errors import Retryable
from skep.worker.engine.docker.adapters import container, processes
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.files import ContainerFiles
from skep.worker.engine.protocol import ExistingState, HookRun, RunningTask
from skep.worker.storage.core.copies import find_foreign_use
from tests.e2e.dockerbench import NODE, Bench, assignment, docker, eventually, on_bench
from tests.support.dockerd import Dockerd, dockerd, unavailable_reason
from tests.support.local_cluster import is_alive

__all__ = ["docker"]


T1, T2 = TaskId("t1"), TaskId("t2")
POLITE = ("sh", "-c", "trap 'exit 0' TERM; echo up; sleep 1000 & wait")
STUBBORN = ("sleep", "1000")
DATA = Mount(kind=MountKind.VOLUME, source="data", target="/data")


@pytest.fixture
def old_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide exit codes, as a kernel before Linux 6.15 usually does."""
    monkeypatch.setattr(processes, "_read_exit_code", lambda *_: None)


@contextlib.contextmanager
def outage(docker: Dockerd, fault: str) -> Iterator[None]:
    if fault == "hung":
        docker.pause()
    else:
        docker.kill()
    try:
        yield
    finally:
        if fault == "hung":
            docker.resume()
        docker.start()


async def pid_of(bench: Bench, task_id: TaskId) -> int:
    return (await bench.engine.start(task_id)).pid


@pytest.mark.parametrize("fault", ["stopped", "hung"])
def test_tasks_exit_and_stop_without_the_engine(
    tmp_path: Path, docker: Dockerd, fault: str
) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *STUBBORN, on_network=True)
        await bench.run("t2", *POLITE, grace_s=1000.0)
        stubborn = await bench.run("t3", *STUBBORN)
        await bench.engine.prepare(assignment("t4", *STUBBORN, on_network=True), NODE)
        await bench.wait_for_output("t2", "up")
        with outage(docker, fault):
            os.kill(await pid_of(bench, T1), signal.SIGKILL)
            await bench.wait_for_exit("t1")
            for task_id in (T2, stubborn):
                await bench.engine.stop(task_id)
                assert not is_alive(await pid_of(bench, task_id))
            await bench.engine.stop(TaskId("t4"))
            assert bench.network.attached == set()
        codes = [(await bench.wait_for_final_exit(f"t{n}")).exit_code for n in (1, 2, 3)]
        assert codes == [137, 0, 137]

    on_bench(tmp_path, docker, body)


async def hang(*_: object) -> None:
    await asyncio.Event().wait()


async def is_never_responding(*_: object) -> bool:
    return False


SLOW_STEPS = {
    "ping": (container.EngineContainer, "is_responding", is_never_responding),
    "inspection": (DockerApi, "inspect", hang),
    "logs": (container, "last_lines", hang),
}


@pytest.mark.parametrize("step", SLOW_STEPS)
def test_exit_is_reported_without_its_cause_if_the_engine_is_slow(
    tmp_path: Path,
    docker: Dockerd,
    step: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A task gets traffic until its exit is reported, so the agent logs why it gave up."""

    async def body(bench: Bench) -> None:
        script = "trap 'echo cannot fork; exit 2' TERM; echo up; sleep 1000 & wait"
        await bench.run("t1", "sh", "-c", script, limits=Resources(pids=20))
        await bench.wait_for_output("t1", "up")
        pid = await pid_of(bench, T1)
        with monkeypatch.context() as patch:
            patch.setattr(*SLOW_STEPS[step])
            os.kill(pid, signal.SIGTERM)
            exit_ = await bench.wait_for_exit("t1")
        assert "fork" not in reveal(exit_.reason)
        assert f"task=t1 why={container.NO_DETAILS!r}" in caplog.text

    caplog.set_level(logging.INFO, container.__name__)
    on_bench(tmp_path, docker, body)


@pytest.mark.usefixtures("old_kernel")
def test_exit_code_is_filled_in_by_a_later_agent(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *POLITE)
        await bench.wait_for_output("t1", "up")
        with outage(docker, "stopped"):
            os.kill(await pid_of(bench, T1), signal.SIGTERM)
            exit_ = await bench.wait_for_exit("t1")
            assert (exit_.exit_code, exit_.is_provisional) == (None, True)
            await bench.restart()
        exit_ = await bench.wait_for_final_exit("t1")
        assert (exit_.exit_code, exit_.is_interrupted) == (0, False)

    on_bench(tmp_path, docker, body)


def test_agent_starts_without_the_engine_and_sees_through_reused_pids(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        for task_id in (T1, T2):
            await bench.run(task_id, *STUBBORN)
        survivor, dead = await pid_of(bench, T1), await pid_of(bench, T2)
        await bench.engine.close()
        with outage(docker, "stopped"):
            os.kill(dead, signal.SIGKILL)
            await eventually(lambda: not is_alive(dead))
            files = ContainerFiles(bench.places)
            (record,) = (record for record in files.read_records() if record.task_id == T2)
            assert record.started is not None
            files.write(replace(record, started=replace(record.started, pid=survivor)))
            states = {task.task_id: task.state for task in await bench.restart()}
            assert states == {T1: ExistingState.RUNNING, T2: ExistingState.ENDED}
            await bench.engine.stop(T2)
            assert is_alive(survivor)
            await bench.engine.stop(T1)
            assert not is_alive(survivor)

    on_bench(tmp_path, docker, body)


def test_paused_containers_steps_and_host_processes_are_killed_without_the_engine(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *STUBBORN)
        docker.call("POST", f"/containers/{bench.name('t1')}/pause")
        shared = ContainerSpec(network_mode="none", pid="host")
        await bench.run("t2", "sh", "-c", "setsid sleep 1000 & echo up; wait", container=shared)
        await bench.wait_for_output("t2", "up")
        hook, waiting = Hook(command=STUBBORN, is_per_replica=True), TaskId("t3")
        await bench.engine.prepare(assignment(waiting, "true", pre_start=(hook,)), NODE)
        run = HookRun(name="pre_start.0", hook=hook, is_pre_start=True)
        step = asyncio.create_task(bench.engine.run_hook(waiting, run))
        await eventually(lambda: sum(c["State"] == "running" for c in docker.containers()) == 2)
        async with bench.engine._get(waiting).lock:
            step.cancel()
        assert len(await bench.engine.list_running()) == 3
        with outage(docker, "stopped"):
            for task_id in (T1, T2, waiting):
                await bench.engine.stop(task_id)
            assert await bench.engine.list_running() == []

    on_bench(tmp_path, docker, body)


def test_a_forgotten_container_keeps_its_storage_until_it_is_stopped(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        for task_id in (T1, T2):
            await bench.run(task_id, *STUBBORN, mounts=(DATA,))
        known, lost = await pid_of(bench, T1), await pid_of(bench, T2)
        await asyncio.to_thread(engine.forget_containers)
        await eventually(lambda: bench.engine.list_unlisted() == {T1, T2})
        with pytest.raises(Retryable, match="no longer lists the container"):
            await bench.engine.probe(T1, HealthCheck(test=("CMD", "true")))

        # Both records are lost, and so is the copy of the second one.
        shutil.rmtree(bench.places.directory)
        (bench.places.running / "t2.json").unlink()
        states = {task.task_id: task.state for task in await bench.restart()}
        assert states == {T1: ExistingState.RUNNING}
        assert await bench.engine.list_running() == [RunningTask(task_id=T1, storage=("data",))]
        directory = await bench.engine.volumes.locate("data")

        async def find_use() -> str:
            mounts = await bench.engine.volumes.list_foreign_mounts(())
            return find_foreign_use(mounts, "data", directory)

        assert f"'kill -KILL {lost}'" in await find_use()
        os.kill(lost, signal.SIGKILL)
        await eventually(lambda: not is_alive(lost))
        assert await find_use() == ""
        await bench.engine.stop(T1)
        assert not is_alive(known)
        await bench.engine.remove(T1)

    if reason := unavailable_reason():
        pytest.skip(reason)
    with dockerd() as engine:
        on_bench(tmp_path, engine, body)


def test_dependent_shares_its_owners_namespaces_and_is_killed_without_the_agent(
    tmp_path: Path, docker: Dockerd
) -> None:
    """The other tests of groups are in tests/engines."""

    async def body(bench: Bench) -> None:
        shareable = ContainerSpec(ipc="shareable")
        owner = assignment("t1", *STUBBORN, on_network=True, container=shareable)
        modes = ContainerSpec(network_mode="service:web", ipc="service:web")
        dependent = assignment("t2", *STUBBORN, container=modes)
        dependent = replace(dependent, task=replace(dependent.task, owner_task_ids=(T1,)))
        pids = []
        for assigned in (owner, dependent):
            await bench.engine.prepare(assigned, NODE)
            pids.append((await bench.engine.start(assigned.task.id)).pid)
        for path in ("ns/net", "ns/ipc", "root/dev/shm", "root/etc/resolv.conf"):
            assert os.path.samefile(f"/proc/{pids[0]}/{path}", f"/proc/{pids[1]}/{path}")
        await bench.engine.close()
        os.kill(pids[0], signal.SIGKILL)
        await eventually(lambda: not is_alive(pids[1]))
        await bench.restart()
        assert (await bench.wait_for_exit(T2)).has_lost_owner

    on_bench(tmp_path, docker, body)
