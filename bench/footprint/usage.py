"""Read the resource usage of a test machine from the host, without running anything on it."""

from __future__ import annotations

import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.machine import memory_mb
from tests.support.testmachines import list_pids, machine_cgroup

SKEP, DOCKER = "Skep", "Docker"
DAEMONS = tuple(f"{SKEP} {name}" for name in ("manager", "agent", "netproxy", "DNS"))
_MODULES = {
    "skep.manager.main": "manager",
    "skep.worker.main": "agent",
    "skep.worker.engine.adapters.http_probe": "probes",
    "skep.worker.launcher": "launcher",
    "skep.netproxy.main": "netproxy",
    "skep.netproxy.dns.main": "DNS",
    "skep.netproxy.relay.main": "relay",
}


@dataclass(frozen=True)
class Process:
    """The usage of one process."""

    component: str
    pss_mb: float
    anonymous_mb: float
    """The part of the PSS that is not mapped from files, which the kernel cannot reclaim."""
    cpu_s: float
    descriptors: int
    threads: int


@dataclass(frozen=True)
class Sample:
    """The usage of a machine at one point in time."""

    taken_at_s: float
    cpu_s: float
    """CPU time of the whole machine, including processes that have exited."""
    processes: Mapping[int, Process]

    def by_component(self, field: str) -> dict[str, float]:
        """Return the sum of a field of `Process` for each component."""
        sums: dict[str, float] = defaultdict(float)
        for process in self.processes.values():
            sums[process.component] += getattr(process, field)
        return dict(sums)

    def cpu_percent_since(self, earlier: Sample) -> dict[str, float]:
        """Return the CPU usage of each component, as a percentage of one core."""
        used_s: dict[str, float] = defaultdict(float)
        for pid in self.processes.keys() & earlier.processes.keys():
            process = self.processes[pid]
            used_s[process.component] += process.cpu_s - earlier.processes[pid].cpu_s
        used_s["short-lived processes"] = max(0, self.cpu_s - earlier.cpu_s - sum(used_s.values()))
        span_s = self.taken_at_s - earlier.taken_at_s
        return {name: 100 * seconds / span_s for name, seconds in used_s.items()}


def total(values: Mapping[str, float], *prefixes: str) -> float:
    """Return the sum of the components that have one of the prefixes, or of all components."""
    return sum(value for name, value in values.items() if name.startswith(prefixes or ""))


def classify(arguments: Sequence[str], *, is_in_container: bool) -> str:
    """Return the component that a command line belongs to."""
    executable = Path(arguments[0]).name
    if is_in_container:
        return "router" if executable == "traefik" else "tasks"
    if arguments[0].startswith("/opt/skep/"):
        name = next((_MODULES[word] for word in arguments if word in _MODULES), "helpers")
        return f"{SKEP} {name}"
    if executable.startswith(("docker", "containerd", "runc")):
        return f"{DOCKER} {'daemons' if executable in ('dockerd', 'containerd') else 'shims'}"
    return "operating system"


def take_sample(machine: str) -> Sample:
    """Return the current usage of a machine."""
    cgroup = machine_cgroup(machine)
    namespace = os.readlink(f"/proc/{min(list_pids(cgroup / 'init.scope'))}/ns/pid")
    processes = {}
    for pid in list_pids(cgroup):
        with contextlib.suppress(OSError):  # The process has exited.
            processes[pid] = _read_process(pid, namespace)
    counters = dict(line.split() for line in (cgroup / "cpu.stat").read_text().splitlines())
    return Sample(time.monotonic(), int(counters["usage_usec"]) / 1e6, processes)


def _read_process(pid: int, machine_namespace: str) -> Process:
    path = Path(f"/proc/{pid}")
    arguments = (path / "cmdline").read_text(errors="replace").split("\0")
    memory = memory_mb(pid)
    return Process(
        classify(arguments, is_in_container=os.readlink(path / "ns/pid") != machine_namespace),
        pss_mb=memory.get("Pss", 0.0),
        anonymous_mb=memory.get("Pss_Anon", 0.0),
        # The clock that clock_getcpuclockid(3) returns. The ticks in /proc are too coarse.
        cpu_s=time.clock_gettime(~pid << 3 | 2),
        descriptors=len(os.listdir(path / "fd")),
        threads=len(os.listdir(path / "task")),
    )
