"""Tests that the engine adopts all of its tasks even if one of their files is corrupt."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from skep.domain.base import TaskId, decoder, encode, replace
from skep.runtime import quarantine
from skep.worker.engine.adapters import procfs
from skep.worker.engine.process.adapters import proc
from skep.worker.engine.process.core.records import MainProcess, TaskRecord
from skep.worker.engine.protocol import ExistingState, ExistingTask
from tests.unit.worker.engine.process.adapters.harness import (
    NODE,
    Harness,
    assignment,
    eventually,
    run_with_harness,
)

pytestmark = [pytest.mark.slow, pytest.mark.process]

Corruption = Callable[[Path], None]


def _empty(path: Path) -> None:
    path.write_bytes(b"")


def _truncated(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-5])


def _garbage(path: Path) -> None:
    path.write_bytes(b"1 \xff\n-7 x) S \0\n" * 30)


def _directory(path: Path) -> None:
    path.unlink()
    path.mkdir()


def _missing(path: Path) -> None:
    path.unlink()


def _newer(path: Path) -> None:
    if path.name == "task.msgpack":
        path.write_bytes(encode(replace(decoder(TaskRecord)(path.read_bytes()), format=99)))
    else:
        path.write_text("99" + path.read_text()[1:])


CORRUPTIONS = (_empty, _truncated, _garbage, _directory, _missing, _newer)


async def _restart_and_adopt(harness: Harness) -> dict[str, ExistingTask]:
    await harness.restart()
    return {task.task_id: task for task in await harness.engine.existing()}


@pytest.mark.parametrize("is_ended", [True, False])
def test_shim_pid_reused_by_thread_does_not_crash_agent(tmp_path: Path, *, is_ended: bool) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sh", "-c", "exit 3" if is_ended else "exec sleep 1000")
        await harness.run("t2", "sleep", "1000")
        if is_ended:
            await harness.engine.wait(TaskId("t1"))
        main = harness.main("t1")
        await harness.engine.close()
        if not is_ended:
            # The shim is killed and a thread reuses its ID.
            os.kill(main.shim_pid, signal.SIGKILL)
        done = threading.Event()
        thread = threading.Thread(target=done.wait)
        thread.start()
        try:
            path = tmp_path / "t1" / "main"
            text = path.read_text()
            path.write_text(text.replace(f" {main.shim_pid} ", f" {thread.native_id} ", 1))
            assert harness.main("t1").shim_pid == thread.native_id
            tasks = await _restart_and_adopt(harness)
        finally:
            done.set()
            thread.join()
        assert tasks["t1"].state is ExistingState.ENDED
        assert tasks["t2"].state is ExistingState.RUNNING

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("damage", CORRUPTIONS)
def test_running_task_survives_corrupt_main_file(tmp_path: Path, damage: Corruption) -> None:
    async def body(harness: Harness) -> None:
        started = await harness.engine.start(await harness.run("t1", "sleep", "1000"))
        damage(tmp_path / "t1" / "main")
        # Without its lock the shim appears to be gone, but it is still found.
        (tmp_path / "t1" / "lock").unlink()
        (tmp_path / "t1" / "lock").mkdir()
        tasks = await _restart_and_adopt(harness)
        adopted = tasks["t1"].started
        assert adopted is not None
        assert (adopted.pid, tasks["t1"].problem) == (started.pid, "")
        assert abs(adopted.started_at_ns - started.started_at_ns) < 5e9
        await harness.engine.stop(TaskId("t1"))
        assert (await harness.engine.wait(TaskId("t1"))).exit_code == 143

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("damage", CORRUPTIONS)
def test_a_running_task_without_its_record_can_be_stopped(
    tmp_path: Path, damage: Corruption
) -> None:
    async def body(harness: Harness) -> None:
        env = (("BENCH", str(tmp_path)),)
        await harness.run("t1", "sleep", "1000", env=env)
        await harness.run("t2", "sleep", "1000")
        damage(tmp_path / "t1" / "task.msgpack")
        # Restart twice. The second time, the record is missing.
        await _restart_and_adopt(harness)
        tasks = await _restart_and_adopt(harness)
        assert tasks["t2"].problem == ""
        assert tasks["t1"].state is ExistingState.RUNNING
        assert tasks["t1"].name == "web.3"
        assert "cannot read the task's record on this node" in tasks["t1"].problem
        assert quarantine.count([tmp_path]) == (damage is not _missing)
        assert len(harness.alive()) > 0
        await harness.engine.stop(TaskId("t1"))
        assert (await harness.engine.wait(TaskId("t1"))).exit_code == 143
        assert harness.alive() == []

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("damage", CORRUPTIONS)
def test_exited_task_is_adopted_despite_corrupt_file(tmp_path: Path, damage: Corruption) -> None:
    async def body(harness: Harness) -> None:
        for name in ("main", "exit", "task.msgpack"):
            task_id = name.partition(".")[0]
            await harness.run(task_id, "sh", "-c", "exit 3")
            await harness.engine.wait(TaskId(task_id))
            damage(tmp_path / task_id / name)
        tasks = await _restart_and_adopt(harness)
        assert {task.state for task in tasks.values()} == {ExistingState.ENDED}
        codes = {name: task.exit.exit_code for name, task in tasks.items() if task.exit}
        assert codes == {"main": 3, "exit": 137, "task": 3}

    run_with_harness(tmp_path, body)


def test_no_process_leaks_with_killed_shim_and_corrupt_main_file(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sleep", "1000", env=(("BENCH", str(tmp_path)),))
        await harness.engine.close()
        os.kill(harness.main("t1").shim_pid, signal.SIGKILL)
        _garbage(tmp_path / "t1" / "main")
        await eventually(lambda: len(harness.alive()) == 1)
        tasks = await _restart_and_adopt(harness)
        assert tasks["t1"].state is ExistingState.ENDED
        assert harness.alive() == []

    run_with_harness(tmp_path, body)


def test_a_task_that_was_never_started_is_prepared_again(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.engine.prepare(assignment("t1", "true"), NODE)
        _garbage(tmp_path / "t1" / "task.msgpack")
        (tmp_path / "lost+found").mkdir()
        assert await _restart_and_adopt(harness) == {}
        assert (tmp_path / "lost+found").exists()
        assert quarantine.count([tmp_path]) == 1
        await harness.run("t1", "true")
        assert (await harness.engine.wait(TaskId("t1"))).exit_code == 0

    run_with_harness(tmp_path, body)


def test_task_with_hung_shim_is_killed_and_quarantined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = "skep.worker.engine.process.adapters.adoption"
    monkeypatch.setattr(f"{module}.ANNOUNCE_DEADLINE_S", 0.05)

    async def body(harness: Harness) -> None:
        await harness.run("t1", "sleep", "1000", env=(("BENCH", str(tmp_path)),))
        await harness.run("t2", "sleep", "1000")
        (tmp_path / "t1" / "main").unlink()
        tasks = await _restart_and_adopt(harness)
        assert tasks.keys() == {"t2"}
        await eventually(lambda: harness.alive() == [])
        assert quarantine.count([tmp_path]) == 1

    run_with_harness(tmp_path, body)


def test_process_that_reuses_shim_pid_is_not_reaped(tmp_path: Path) -> None:
    pid = os.posix_spawn("/bin/sh", ["sh", "-c", "exit 9"], {})
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    stat = procfs.read_stat(pid)
    assert stat is not None
    main = MainProcess(boot_id="", pid=1, shim_pid=pid, start_ticks=stat.start_ticks - 1)
    proc.reap_shim(main)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 9
