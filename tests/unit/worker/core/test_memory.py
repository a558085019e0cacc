"""Tests for reporting OOM kills in a task that keeps running."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.worker.core.events import EventTime
from skep.worker.core.memory import EXPIRY_NS
from skep.worker.core.task import TaskMachine
from tests.unit.worker.fakes import assignment

T1 = TaskId("t1")
START_NS = 10**18


def test_repeated_oom_kills_are_reported_once_a_minute() -> None:
    machine = TaskMachine(assignment(T1), TaskStatus(state=TaskState.RUNNING, pid=7))
    reports = []
    for second in range(0, 130, 10):
        before = machine.status.counter
        at = EventTime(second, START_NS + second * SECOND_NS)
        machine.record_oom_kills(at, second + 1)
        if machine.status.counter != before:
            reports.append((second, machine.status.memory_kills))
    assert reports == [(0, 1), (60, 61), (120, 121)]


def test_old_oom_kills_expire() -> None:
    machine = TaskMachine(assignment(T1), TaskStatus(state=TaskState.RUNNING, pid=7))
    seen = []
    for wall_ns in (START_NS, START_NS + EXPIRY_NS - 1, START_NS + EXPIRY_NS):
        machine.record_oom_kills(EventTime(0.0, wall_ns), 3)
        seen.append((machine.status.memory_kills, machine.status.memory_killed_at_ns))
    assert seen == [(3, START_NS), (3, START_NS), (3, 0)]
