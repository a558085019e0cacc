"""The agent's Prometheus metrics, collected on the scrape thread."""

from __future__ import annotations

import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from skep.domain.messages.execution import TaskUsage
from skep.domain.metric_accounts import interleave
from skep.domain.rows.states import TaskState
from skep.worker.adapters.reclaimer import Reclaimer
from skep.worker.agent.agent import Agent
from skep.worker.core.diskspace import DiskCondition
from skep.worker.core.task import TaskMachine

_NS = 1e-9
# A node runs a few hundred tasks; many more would overload scrapers.
TASKS_LIMIT = 1000
_LABELS = ("service", "task", "slot")
# Name, help text and `TaskUsage` field of each task metric.
_GAUGES = (
    ("memory_bytes", "Memory in use, including page cache.", "memory_bytes"),
    (
        "memory_working_set_bytes",
        "Working set memory, as reported by docker stats.",
        "working_set_bytes",
    ),
    ("memory_limit_bytes", "Memory limit.", "memory_limit_bytes"),
    ("pids", "Number of processes and threads.", "pids"),
)
_COUNTERS = (
    ("cpu_seconds", "CPU time.", "cpu_ns"),
    ("block_read_bytes", "Bytes read from block devices.", "read_bytes"),
    ("block_written_bytes", "Bytes written to block devices.", "written_bytes"),
    ("network_received_bytes", "Bytes received over the network.", "received_bytes"),
    ("network_sent_bytes", "Bytes sent over the network.", "sent_bytes"),
)
_FILE_SYSTEM_GAUGES = (
    ("used_bytes", "Space in use.", "used_bytes"),
    ("free_bytes", "Space available to unprivileged users.", "free_bytes"),
    ("used_inodes", "Inodes in use.", "used_inodes"),
    ("free_inodes", "Free inodes; 0 if the file system has no inode limit.", "free_inodes"),
)


class AgentMetrics(Collector):
    """Metrics for task states, the session, state saves and the agent's actors."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    def collect(self) -> Iterator[Metric]:
        view, supervisor = self._agent.view, self._agent.supervisor
        tasks = GaugeMetricFamily("skep_worker_tasks", "Tasks by state.", labels=("state",))
        machines = view.core.tasks if view.core is not None else ()
        counts = Counter(machine.status.state for machine in machines)
        for state in TaskState:
            tasks.add_metric((state.value,), counts[state])
        yield tasks
        is_connected = view.core is not None and view.core.session_id is not None
        yield GaugeMetricFamily(
            "skep_worker_session_connected",
            "Whether the agent has a session with the leader.",
            value=is_connected,
        )
        yield CounterMetricFamily(
            "skep_worker_moves", "Task state transitions.", value=view.transitions
        )
        yield CounterMetricFamily("skep_worker_saves", "Disk writes.", value=view.saves)
        yield CounterMetricFamily(
            "skep_worker_save_failures", "Failed disk writes.", value=view.save_failures
        )
        depth = GaugeMetricFamily(
            "skep_actor_queue_depth", "Messages queued in an actor's mailbox.", labels=("actor",)
        )
        for mailbox in supervisor.mailboxes:
            depth.add_metric((mailbox.name,), len(mailbox))
        yield depth
        restarts = CounterMetricFamily(
            "skep_actor_restarts", "Actor restarts after a crash.", labels=("actor",)
        )
        for name, count in supervisor.restarts.items():
            restarts.add_metric((name,), count)
        yield restarts


class NodeMetrics(Collector):
    """Metrics for the host's load, memory and disk space, as returned by `read`."""

    def __init__(self, read: Callable[[], HostStats]) -> None:
        self._read = read

    def collect(self) -> Iterator[Metric]:
        machine = self._read()
        for name, text, value in (
            ("load", "One-minute load average.", machine.load),
            ("memory_free_bytes", "Memory available to processes.", machine.memory_free_bytes),
            ("disk_bytes", "Size of the disk that holds task data.", machine.disk_bytes),
            (
                "disk_free_bytes",
                "Free space on the disk that holds task data.",
                machine.disk_free_bytes,
            ),
        ):
            yield GaugeMetricFamily(f"skep_node_{name}", text, value=value)


class DiskMetrics(Collector):
    """Metrics for Skep's file systems and for garbage collection under disk pressure."""

    def __init__(self, reclaimer: Reclaimer) -> None:
        self._reclaimer = reclaimer

    def collect(self) -> Iterator[Metric]:
        usages = self._reclaimer.usages
        for name, text, field in _FILE_SYSTEM_GAUGES:
            gauge = GaugeMetricFamily(f"skep_node_filesystem_{name}", text, labels=("path",))
            for usage in usages:
                gauge.add_metric((usage.path,), getattr(usage, field))
            yield gauge
        yield GaugeMetricFamily(
            "skep_node_disk_warning",
            "Whether a file system is full or nearly full.",
            value=self._reclaimer.condition != DiskCondition(),
        )
        reclaimed = CounterMetricFamily(
            "skep_node_reclaimed", "Removals under disk pressure.", labels=("kind",)
        )
        for kind, count in tuple(self._reclaimer.reclaimed.items()):
            reclaimed.add_metric((kind,), count)
        yield reclaimed


class TaskMetrics(Collector):
    """Resource usage metrics of running tasks, labeled by service, task and slot.

    `usages` maps each engine to a function that reads a task's usage given its main PID.
    """

    def __init__(
        self, agent: Agent, usages: Mapping[str, Callable[[int], TaskUsage | None]]
    ) -> None:
        self._agent = agent
        self._usages = usages

    def collect(self) -> Iterator[Metric]:
        gauges = [
            GaugeMetricFamily(f"skep_task_{name}", text, labels=_LABELS)
            for name, text, _ in _GAUGES
        ]
        counters = [
            CounterMetricFamily(f"skep_task_{name}", text, labels=_LABELS)
            for name, text, _ in _COUNTERS
        ]
        kills = CounterMetricFamily(
            "skep_task_memory_kills",
            "Processes killed by the OOM killer.",
            labels=_LABELS,
        )
        for machine in self._running_tasks():
            read = self._usages[machine.assignment.spec.task.engine]
            usage = read(machine.status.pid or 0)
            if usage is None:
                continue
            task = machine.assignment.task
            labels = (task.service_name, task.id, task.slot_name)
            kills.add_metric(labels, machine.status.memory_kills)
            for family, (_, _, field) in zip(gauges, _GAUGES, strict=True):
                if (value := getattr(usage, field)) is not None:
                    family.add_metric(labels, value)
            for total, (_, _, field) in zip(counters, _COUNTERS, strict=True):
                if (value := getattr(usage, field)) is not None:
                    total.add_metric(labels, value * _NS if field == "cpu_ns" else value)
        yield from gauges
        yield from counters
        yield kills

    def _running_tasks(self) -> list[TaskMachine]:
        core = self._agent.view.core
        running = (
            machine
            for machine in (core.tasks if core is not None else ())
            if machine.status.pid
            and machine.status.is_up
            and machine.assignment.spec.task.engine in self._usages
        )
        return interleave(running, lambda machine: machine.assignment.principal)[:TASKS_LIMIT]


# One scan of /proc serves all tasks in a scrape.
CACHE_TTL_S = 1.0
FULL_SCAN_PERIOD_S = 60.0
LINE_BYTES = 4096


@dataclass(frozen=True, slots=True)
class HostStats:
    """One-minute load average, free memory, and space on the disk that holds task data."""

    load: float
    memory_free_bytes: int
    disk_bytes: int
    disk_free_bytes: int


def read_host_stats(directory: Path) -> HostStats:
    """Return the host's load, memory and disk space. Raises OSError if they cannot be read.

    The disk is the one that contains `directory`.
    """
    disk = shutil.disk_usage(directory)
    lines = Path("/proc/meminfo").read_text().splitlines()
    free = next((line for line in lines if line.startswith("MemAvailable:")), "MemAvailable: 0")
    return HostStats(
        load=os.getloadavg()[0],
        memory_free_bytes=int(free.split()[1]) * 1024,
        disk_bytes=disk.total,
        disk_free_bytes=disk.free,
    )


class SessionUsageReader:
    """Reads resource usage by process session. A task's main process is a session leader.

    Most processes on a host may not belong to any task, and reading all of them for every sample
    would double the agent's CPU usage. Unrelated processes are therefore rescanned only once a
    minute, and whenever a new session is requested, because one of them may have started that
    session.
    """

    def __init__(self) -> None:
        self._read_at = self._full_scan_at = float("-inf")
        self._session_of: dict[int, int] = {}
        self._requested: set[int] = set()
        self._usages: dict[int, TaskUsage] = {}

    def usage(self, pid: int) -> TaskUsage | None:
        """Return the usage of the session led by `pid`, or None if there is no such session."""
        # Session 0 belongs to kernel threads.
        if not pid:
            return None
        now = time.monotonic()
        is_new = pid not in self._requested and pid not in self._usages
        self._requested.add(pid)
        if is_new or now > self._full_scan_at + FULL_SCAN_PERIOD_S:
            self._session_of = {}
            self._full_scan_at = now
            self._read(now)
            self._requested &= self._usages.keys() | {pid}
        elif now > self._read_at + CACHE_TTL_S:
            self._read(now)
        return self._usages.get(pid)

    def _read(self, now: float) -> None:
        """Read the processes of requested sessions, and any processes not seen before."""
        previous, sessions = self._session_of, {}
        lines = []
        for name in os.listdir("/proc"):
            if not name.isdigit():
                continue
            pid = int(name)
            if pid not in previous or previous[pid] in self._requested:
                line = _read_stat(name)
                if line is not None:
                    lines.append(line)
                    sessions[pid] = session_of(line)
            else:
                sessions[pid] = previous[pid]
        page_bytes, ticks_per_s = os.sysconf("SC_PAGE_SIZE"), os.sysconf("SC_CLK_TCK")
        self._usages = usage_by_session(lines, page_bytes, ticks_per_s)
        self._session_of, self._read_at = sessions, now


def session_of(line: bytes) -> int:
    """Return the session ID from a /proc/PID/stat line."""
    return int(line.rpartition(b")")[2].split(None, 4)[3])


def usage_by_session(
    lines: Iterable[bytes], page_bytes: int, ticks_per_s: int
) -> dict[int, TaskUsage]:
    """Return the usage of each session, keyed by its leader's PID.

    `lines` are the contents of /proc/PID/stat files; see proc(5).
    """
    totals: dict[int, tuple[int, int, int]] = {}
    for line in lines:
        # The command name may contain spaces and parentheses.
        fields = line.rpartition(b")")[2].split()
        session, ticks, pages = int(fields[3]), int(fields[11]) + int(fields[12]), int(fields[21])
        total = totals.get(session, (0, 0, 0))
        totals[session] = (total[0] + ticks, total[1] + pages, total[2] + 1)
    return {
        session: TaskUsage(
            cpu_ns=ticks * 1_000_000_000 // ticks_per_s, memory_bytes=pages * page_bytes, pids=count
        )
        for session, (ticks, pages, count) in totals.items()
    }


def _read_stat(pid: str) -> bytes | None:
    """Return a process's stat line, or None if it has exited."""
    try:
        file = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
        try:
            return os.read(file, LINE_BYTES)
        finally:
            os.close(file)
    except OSError:
        return None
