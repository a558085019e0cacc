"""Tests for per-task metrics on a worker."""

from __future__ import annotations

import os
import signal
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from skep.domain.messages.execution import TaskUsage
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.worker.adapters import metrics as metrics_module
from skep.worker.adapters.metrics import (
    SessionUsageReader,
    TaskMetrics,
    read_host_stats,
    usage_by_session,
)
from skep.worker.core.agent import AgentCore
from skep.worker.core.state import AgentState
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import at, existing

USAGE = TaskUsage(
    cpu_ns=1_500_000_000,
    memory_bytes=10,
    working_set_bytes=8,
    memory_limit_bytes=100,
    pids=2,
    read_bytes=3,
    written_bytes=4,
)


@dataclass
class Node:
    """A fake agent with running tasks and their resource usage by PID."""

    usages: dict[int, TaskUsage] = field(default_factory=dict)
    core: AgentCore | None = None

    def run_tasks(self, *assignments: Assignment) -> None:
        """Mark the tasks as running, with PIDs starting at 101."""
        state = AgentState()
        orphans = []
        for number, assigned in enumerate(assignments, start=101):
            state.assignments[assigned.task.id] = assigned
            state.statuses[assigned.task.id] = TaskStatus(state=TaskState.RUNNING, pid=number)
            orphans.append(existing(assigned.task.id, ExistingState.RUNNING, pid=number))
        self.core = AgentCore(state)
        self.core.start(at(0.0), orphans)

    def lines(self, engine: str = "process") -> list[str]:
        """Return the task metrics in the Prometheus text format, without comments."""
        agent: Any = SimpleNamespace(view=self)
        registry = CollectorRegistry()
        registry.register(TaskMetrics(agent, {engine: self.usages.get}))
        text = generate_latest(registry).decode()
        return [line for line in text.splitlines() if not line.startswith("#")]


def test_no_metrics_before_agent_starts() -> None:
    assert Node().lines() == []


def test_task_usage_is_labeled_by_service_task_and_slot() -> None:
    node = Node({101: USAGE})
    node.run_tasks(assignment("t1", slot=1))
    labels = '{service="web",slot="1",task="t1"}'
    assert node.lines() == [
        f"skep_task_memory_bytes{labels} 10.0",
        f"skep_task_memory_working_set_bytes{labels} 8.0",
        f"skep_task_memory_limit_bytes{labels} 100.0",
        f"skep_task_pids{labels} 2.0",
        f"skep_task_cpu_seconds_total{labels} 1.5",
        f"skep_task_block_read_bytes_total{labels} 3.0",
        f"skep_task_block_written_bytes_total{labels} 4.0",
        f"skep_task_memory_kills_total{labels} 0.0",
    ]


def test_exited_tasks_and_tasks_of_other_engines_are_omitted() -> None:
    node = Node({101: USAGE})
    node.run_tasks(assignment("t1"), assignment("t2"))
    assert {line.partition('task="')[2][:2] for line in node.lines()} == {"t1"}
    assert node.lines("docker") == []


def test_the_number_of_tasks_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_module, "TASKS_LIMIT", 2)
    node = Node(dict.fromkeys((101, 102, 103), USAGE))
    node.run_tasks(assignment("t1"), assignment("t2"), assignment("t3"))
    assert len([line for line in node.lines() if "_pids" in line]) == 2


def test_process_usage_is_summed_by_session() -> None:
    lines = [
        b"7 (sh) S 1 7 7 0 -1 0 0 0 0 0 100 50 0 0 20 0 1 0 0 0 10",
        b"8 (a (b) c) S 7 8 7 0 -1 0 0 0 0 0 50 0 0 0 20 0 1 0 0 0 5",
        b"9 (other) S 1 9 9 0 -1 0 0 0 0 0 900 0 0 0 20 0 1 0 0 0 900",
    ]
    usage = usage_by_session(lines, page_bytes=4096, ticks_per_s=100)[7]
    assert usage == TaskUsage(cpu_ns=2_000_000_000, memory_bytes=15 * 4096, pids=2)


def test_new_sessions_and_processes_are_found_without_full_scan(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(metrics_module, "CACHE_TTL_S", 0.0)
    pids_read: list[str] = []
    stat = metrics_module._read_stat

    def recording_stat(pid: str) -> bytes | None:
        pids_read.append(pid)
        return stat(pid)

    monkeypatch.setattr(metrics_module, "_read_stat", recording_stat)
    sessions = SessionUsageReader()

    def pids(leader: subprocess.Popen[bytes]) -> int | None:
        usage = sessions.usage(leader.pid)
        return None if usage is None else usage.pids

    # The shell forks a child after it reads a line.
    command = ("sh", "-c", "read line; sleep 100 & echo; wait")
    started = [
        subprocess.Popen(command, stdin=PIPE, stdout=PIPE, start_new_session=True) for _ in range(2)
    ]
    try:
        first, second = started
        assert pids(first) == 1
        assert pids(second) == 1
        assert first.stdin is not None
        assert first.stdout is not None
        first.stdin.write(b"\n")
        first.stdin.flush()
        first.stdout.readline()
        pids_read.clear()
        assert pids(first) == 2
        assert str(os.getpid()) not in pids_read
    finally:
        for process in started:
            os.killpg(process.pid, signal.SIGKILL)
            process.communicate()


def test_usage_is_none_for_exited_process() -> None:
    assert SessionUsageReader().usage(0) is None


def test_read_machine_reports_free_disk_and_memory(tmp_path: Path) -> None:
    machine = read_host_stats(tmp_path)
    assert 0 < machine.disk_free_bytes <= machine.disk_bytes
    assert machine.memory_free_bytes > 0
