"""Tasks that must never run twice are stopped even if their agent can't do it."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.worker.adapters.watchdog import FOLDER, Guards
from skep.worker.core.task import TaskMachine
from skep.worker.session.leader_contact import PATH
from tests.unit.worker.fakes import assignment

pytestmark = pytest.mark.process


@pytest.fixture
def program() -> Iterator[subprocess.Popen[bytes]]:
    """A task's process, which ignores its stop signal."""
    line = ["/bin/sh", "-c", "trap : TERM; while :; do sleep 0.1; done"]
    process = subprocess.Popen(line, start_new_session=True)
    yield process
    process.kill()
    process.wait()


def exclusive(pid: int) -> TaskMachine:
    given = assignment("db")
    run = replace(given.spec.task.run, stop_grace_ns=SECOND_NS)
    task = replace(given.spec.task, run=run, stop_after_disconnect_ns=5 * SECOND_NS)
    status = TaskStatus(state=TaskState.RUNNING, pid=pid)
    return TaskMachine(replace(given, spec=replace(given.spec, task=task)), status)


def answered(folder: Path, seconds_ago: float) -> None:
    now = time.clock_gettime(time.CLOCK_BOOTTIME)
    with (folder / PATH).open("a") as file:
        file.write(f"\n{now - seconds_ago:.3f}\n")


def test_a_task_runs_while_a_leader_answers_and_ends_when_none_does(
    tmp_path: Path, program: subprocess.Popen[bytes]
) -> None:
    answered(tmp_path, 3600.0)
    answered(tmp_path, 0.0)
    guards = Guards(tmp_path)
    guards.keep([exclusive(program.pid)])
    # A restarted agent finds it guarded.
    Guards(tmp_path).keep([exclusive(program.pid)])
    with pytest.raises(subprocess.TimeoutExpired):
        program.wait(timeout=2.5)
    answered(tmp_path, 60.0)
    assert program.wait(timeout=20.0) == -9
    deadline = time.monotonic() + 20.0
    # The guard removes its lock, ends, and is then forgotten.
    while guards._guards:
        assert time.monotonic() < deadline
        time.sleep(0.05)
        guards.keep([])
    assert not (tmp_path / FOLDER / "db").exists()
