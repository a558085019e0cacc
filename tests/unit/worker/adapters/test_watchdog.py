"""Tests for the watchdog that stops at-most-once tasks when their agent cannot."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.worker.adapters.watchdog import LOCK_DIRECTORY, FencingWatchdogs
from skep.worker.core.task import TaskMachine
from skep.worker.session.leader_contact import PATH
from tests.unit.worker.fakes import assignment

pytestmark = pytest.mark.process


@pytest.fixture
def program() -> Iterator[subprocess.Popen[bytes]]:
    """Start a task process that ignores its stop signal."""
    command = ["/bin/sh", "-c", "trap : TERM; while :; do sleep 0.1; done"]
    process = subprocess.Popen(command, start_new_session=True)
    yield process
    process.kill()
    process.wait()


def exclusive_task(pid: int, grace_s: int = 1) -> TaskMachine:
    base = assignment("db")
    run = replace(base.spec.task.run, stop_grace_ns=grace_s * SECOND_NS)
    task = replace(base.spec.task, run=run, stop_after_disconnect_ns=5 * SECOND_NS)
    status = TaskStatus(state=TaskState.RUNNING, pid=pid)
    return TaskMachine(replace(base, spec=replace(base.spec, task=task)), status)


def record_leader_contact(directory: Path, seconds_ago: float) -> None:
    now = time.clock_gettime(time.CLOCK_BOOTTIME)
    with (directory / PATH).open("a") as file:
        file.write(f"\n{now - seconds_ago:.3f}\n")


def test_task_is_killed_only_after_leader_stops_responding(
    tmp_path: Path, program: subprocess.Popen[bytes]
) -> None:
    record_leader_contact(tmp_path, 3600.0)
    record_leader_contact(tmp_path, 0.0)
    watchdogs = FencingWatchdogs(tmp_path)
    watchdogs.reconcile([exclusive_task(program.pid)])
    # A restarted agent finds the existing watchdog.
    FencingWatchdogs(tmp_path).reconcile([exclusive_task(program.pid)])
    with pytest.raises(subprocess.TimeoutExpired):
        program.wait(timeout=2.5)
    record_leader_contact(tmp_path, 60.0)
    assert program.wait(timeout=20.0) == -9
    deadline = time.monotonic() + 20.0
    # The watchdog removes its lock and exits, and the agent then drops it.
    while watchdogs._watchdogs:
        assert time.monotonic() < deadline
        time.sleep(0.05)
        watchdogs.reconcile([])
    assert not (tmp_path / LOCK_DIRECTORY / "db").exists()


def test_slow_node_does_not_extend_the_grace_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first `sleep 1` takes the whole grace period, so there must be no second."""
    calls, sleep = tmp_path / "calls", tmp_path / "sleep"
    sleep.write_text(f"#!/bin/sh\necho $1 >>{calls}\nexec /bin/sleep 2\n")
    sleep.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    record_leader_contact(tmp_path, 60.0)
    command = ("/bin/sh", "-c", "trap '' TERM; echo ready; read line")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as task:
        assert task.stdout is not None
        task.stdout.readline()
        watchdogs = FencingWatchdogs(tmp_path)
        watchdogs.reconcile([exclusive_task(task.pid, grace_s=2)])
        assert task.wait(timeout=20.0) == -9
    [watchdog] = watchdogs._watchdogs.values()
    assert watchdog is not None
    watchdog.wait(timeout=20.0)
    assert calls.read_text() == "1\n"


def test_dependents_are_killed_before_their_owner_is_signaled(
    tmp_path: Path, program: subprocess.Popen[bytes]
) -> None:
    record_leader_contact(tmp_path, 0.0)
    script = f"trap 'cut -d\\  -f3 /proc/{program.pid}/stat; exit' TERM; echo; sleep 9 >&- & wait"
    with subprocess.Popen(("/bin/sh", "-c", script), stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        owner.stdout.readline()
        app = assignment("app")
        app = replace(app, task=replace(app.task, owner_task_ids=(TaskId("db"),)))
        dependent = TaskMachine(app, TaskStatus(state=TaskState.RUNNING, pid=program.pid))
        watchdogs = FencingWatchdogs(tmp_path)
        watchdogs.reconcile([exclusive_task(owner.pid), dependent])
        record_leader_contact(tmp_path, 60.0)
        assert owner.stdout.readline() == b"Z\n"
    [watchdog] = watchdogs._watchdogs.values()
    assert watchdog is not None
    watchdog.wait(timeout=20.0)
