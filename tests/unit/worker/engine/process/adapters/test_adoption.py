"""An engine finds all of its tasks, whatever state one of their files is in."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from skep.domain.base import TaskId, decoder, encode, replace
from skep.domain.spec.service import HealthCheck
from skep.runtime import quarantine
from skep.worker.engine.process.adapters import proc
from skep.worker.engine.process.core.records import MainProcess, TaskRecord
from skep.worker.engine.protocol import ExistingState, ExistingTask
from tests.unit.worker.engine.process.adapters.workbench import (
    NODE,
    Bench,
    assignment,
    eventually,
    on_bench,
)

pytestmark = pytest.mark.process

Damage = Callable[[Path], None]


def _empty(path: Path) -> None:
    path.write_bytes(b"")


def _truncated(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-5])


def _garbage(path: Path) -> None:
    path.write_bytes(b"1 \xff\n-7 x) S \0\n" * 30)


def _folder(path: Path) -> None:
    path.unlink()
    path.mkdir()


def _missing(path: Path) -> None:
    path.unlink()


def _newer(path: Path) -> None:
    if path.name == "task.msgpack":
        path.write_bytes(encode(replace(decoder(TaskRecord)(path.read_bytes()), format=99)))
    else:
        path.write_text("99" + path.read_text()[1:])


EVERY = (_empty, _truncated, _garbage, _folder, _missing, _newer)


async def _adopted(bench: Bench) -> dict[str, ExistingTask]:
    await bench.restart()
    return {each.task_id: each for each in await bench.engine.existing()}


@pytest.mark.parametrize("is_ended", [True, False])
def test_a_pid_that_a_thread_has_by_now_does_not_end_the_agent(
    tmp_path: Path, *, is_ended: bool
) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sh", "-c", "exit 3" if is_ended else "exec sleep 1000")
        await bench.run("t2", "sleep", "1000")
        if is_ended:
            await bench.engine.wait(TaskId("t1"))
        main = bench.main("t1")
        await bench.engine.close()
        if not is_ended:
            # The shim is killed, and a thread gets its id.
            os.kill(main.shim_pid, signal.SIGKILL)
        done = threading.Event()
        thread = threading.Thread(target=done.wait)
        thread.start()
        try:
            path = tmp_path / "t1" / "main"
            text = path.read_text()
            path.write_text(text.replace(f" {main.shim_pid} ", f" {thread.native_id} ", 1))
            assert bench.main("t1").shim_pid == thread.native_id
            found = await _adopted(bench)
        finally:
            done.set()
            thread.join()
        assert found["t1"].state is ExistingState.ENDED
        assert found["t2"].state is ExistingState.RUNNING

    on_bench(tmp_path, body)


@pytest.mark.parametrize("damage", EVERY)
def test_a_running_task_goes_on_without_its_main_file(tmp_path: Path, damage: Damage) -> None:
    async def body(bench: Bench) -> None:
        started = await bench.engine.start(await bench.run("t1", "sleep", "1000"))
        damage(tmp_path / "t1" / "main")
        # Its shim then counts as gone, but is found.
        (tmp_path / "t1" / "lock").unlink()
        (tmp_path / "t1" / "lock").mkdir()
        found = await _adopted(bench)
        now = found["t1"].started
        assert now is not None
        assert (now.pid, found["t1"].problem) == (started.pid, "")
        assert abs(now.started_ns - started.started_ns) < 5e9
        await bench.engine.stop(TaskId("t1"))
        assert (await bench.engine.wait(TaskId("t1"))).exit_code == 143

    on_bench(tmp_path, body)


@pytest.mark.parametrize("damage", EVERY)
def test_a_running_task_without_its_record_can_be_stopped(tmp_path: Path, damage: Damage) -> None:
    async def body(bench: Bench) -> None:
        env = (("BENCH", str(tmp_path)),)
        await bench.run("t1", "sleep", "1000", env=env)
        await bench.run("t2", "sleep", "1000")
        damage(tmp_path / "t1" / "task.msgpack")
        # Also after a second start, for which the record is missing.
        await _adopted(bench)
        found = await _adopted(bench)
        assert found["t2"].problem == ""
        assert found["t1"].state is ExistingState.RUNNING
        assert found["t1"].name == "web.3"
        assert "cannot read the task's record on this node" in found["t1"].problem
        assert quarantine.count([tmp_path]) == (damage is not _missing)
        assert len(bench.alive()) > 0
        await bench.engine.stop(TaskId("t1"))
        assert (await bench.engine.wait(TaskId("t1"))).exit_code == 143
        assert bench.alive() == []

    on_bench(tmp_path, body)


@pytest.mark.parametrize("damage", EVERY)
def test_an_ended_task_without_one_of_its_files(tmp_path: Path, damage: Damage) -> None:
    async def body(bench: Bench) -> None:
        for name in ("main", "exit", "task.msgpack"):
            task_id = name.partition(".")[0]
            await bench.run(task_id, "sh", "-c", "exit 3")
            await bench.engine.wait(TaskId(task_id))
            damage(tmp_path / task_id / name)
        found = await _adopted(bench)
        assert {each.state for each in found.values()} == {ExistingState.ENDED}
        codes = {name: each.exit.exit_code for name, each in found.items() if each.exit}
        assert codes == {"main": 3, "exit": 137, "task": 3}

    on_bench(tmp_path, body)


def test_a_killed_shim_and_an_unreadable_main_file_hide_no_process(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000", env=(("BENCH", str(tmp_path)),))
        await bench.engine.close()
        os.kill(bench.main("t1").shim_pid, signal.SIGKILL)
        _garbage(tmp_path / "t1" / "main")
        await eventually(lambda: len(bench.alive()) == 1)
        found = await _adopted(bench)
        assert found["t1"].state is ExistingState.ENDED
        assert bench.alive() == []

    on_bench(tmp_path, body)


def test_a_task_that_was_never_started_is_prepared_again(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", "true"), NODE)
        _garbage(tmp_path / "t1" / "task.msgpack")
        (tmp_path / "lost+found").mkdir()
        assert await _adopted(bench) == {}
        assert (tmp_path / "lost+found").exists()
        assert quarantine.count([tmp_path]) == 1
        await bench.run("t1", "true")
        assert (await bench.engine.wait(TaskId("t1"))).exit_code == 0

    on_bench(tmp_path, body)


def test_a_task_whose_shim_hangs_is_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = "skep.worker.engine.process.adapters.adoption"
    monkeypatch.setattr(f"{module}.ANNOUNCE_DEADLINE_S", 0.05)

    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000", env=(("BENCH", str(tmp_path)),))
        await bench.run("t2", "sleep", "1000")
        (tmp_path / "t1" / "main").unlink()
        found = await _adopted(bench)
        assert found.keys() == {"t2"}
        await eventually(lambda: bench.alive() == [])
        assert quarantine.count([tmp_path]) == 1

    on_bench(tmp_path, body)


def test_a_process_with_the_pid_of_a_shim_keeps_its_exit_code(tmp_path: Path) -> None:
    pid = os.posix_spawn("/bin/sh", ["sh", "-c", "exit 9"], {})
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    stat = proc.read_stat(pid)
    assert stat is not None
    main = MainProcess(boot_id="", pid=1, shim_pid=pid, start_ticks=stat.start_ticks - 1)
    proc.reap_shim(main)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 9


def test_a_task_of_an_earlier_release_can_be_probed(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000", env=(("BENCH", str(tmp_path)), ("A", "1")))
        for name in ("environment", "fstab"):
            (tmp_path / "t1" / name).unlink()
        await bench.restart()
        test = HealthCheck(test=("CMD-SHELL", 'test "$A" = 1'))
        assert await bench.engine.probe(TaskId("t1"), test) is None

    on_bench(tmp_path, body)
