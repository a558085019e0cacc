"""Tests for the watchdog that stops at-most-once tasks when their agent cannot."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, replace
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


def exclusive_task(pid: int) -> TaskMachine:
    base = assignment("db")
    run = replace(base.spec.task.run, stop_grace_ns=SECOND_NS)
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
