"""Tests for reporting OOM kills in a task that keeps running."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.worker.core.events import Moment
from skep.worker.core.memory import FORGOTTEN_NS
from skep.worker.core.task import TaskMachine
from tests.unit.worker.fakes import assignment

T1 = TaskId("t1")
BEGIN_NS = 10**18


def test_repeated_oom_kills_are_reported_once_a_minute() -> None:
    machine = TaskMachine(assignment(T1), TaskStatus(state=TaskState.RUNNING, pid=7))
    reports = []
    for second in range(0, 130, 10):
        before = machine.status.counter
        at = Moment(second, BEGIN_NS + second * SECOND_NS)
        machine.note_kills(at, second + 1)
        if machine.status.counter != before:
            reports.append((second, machine.status.memory_kills))
    assert reports == [(0, 1), (60, 61), (120, 121)]


def test_old_oom_kills_expire() -> None:
    machine = TaskMachine(assignment(T1), TaskStatus(state=TaskState.RUNNING, pid=7))
    seen = []
    for wall_ns in (BEGIN_NS, BEGIN_NS + FORGOTTEN_NS - 1, BEGIN_NS + FORGOTTEN_NS):
        machine.note_kills(Moment(0.0, wall_ns), 3)
        seen.append((machine.status.memory_kills, machine.status.memory_killed_ns))
    assert seen == [(3, BEGIN_NS), (3, BEGIN_NS), (3, 0)]
