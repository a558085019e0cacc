"""Measure the memory usage of the daemons, and the overhead of each task."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.containers.side import Side

KILOBYTES = 1024


@dataclass(frozen=True)
class Memory:
    """Memory usage in MB. PSS divides shared pages among the processes that map them."""

    rss: float = 0.0
    pss: float = 0.0

    def __add__(self, other: Memory) -> Memory:
        return Memory(self.rss + other.rss, self.pss + other.pss)

    def divided_by(self, count: int) -> Memory:
        """Return this usage divided by `count`."""
        return Memory(self.rss / count, self.pss / count)


def processes() -> frozenset[int]:
    """Return the PIDs of all processes on the machine."""
    return frozenset(int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit())


def overhead_per_task(side: Side, service: str, before: Collection[int]) -> Memory:
    """Return the memory overhead per task of a service.

    This counts the orchestrator's processes that are not in `before`, including shims, but not
    processes inside containers.
    """
    ids = [container["Id"] for docker in side.engines for container in docker.containers(service)]
    new = (pid for pid in processes() - set(before) if _belongs(pid, side))
    return total(pid for pid in new if not _is_inside(pid, ids)).divided_by(len(ids))


def total(pids: Iterable[int]) -> Memory:
    """Return the total memory usage of the processes, ignoring any that have exited."""
    return sum(map(_process_memory, pids), start=Memory())


def _process_memory(pid: int) -> Memory:
    values: dict[str, float] = {}
    for line in _lines(pid, "smaps_rollup"):
        if line.startswith(("Rss:", "Pss:")):
            name, amount = line.split()[:2]
            values[name] = float(amount) / KILOBYTES
    return Memory(values.get("Rss:", 0.0), values.get("Pss:", 0.0))


def _belongs(pid: int, side: Side) -> bool:
    """Return whether a process or one of its ancestors uses this side's directories."""
    while pid > 1:
        args = " ".join(_lines(pid, "cmdline"))
        if any(f"{folder}/" in args for folder in side.directories):
            return True
        parent = next((line for line in _lines(pid, "status") if line.startswith("PPid:")), None)
        pid = int(parent.split()[1]) if parent else 0
    return False


def _is_inside(pid: int, containers: Collection[str]) -> bool:
    """Return whether a process runs inside one of the containers, based on its cgroups."""
    groups = "".join(_lines(pid, "cgroup"))
    return any(container in groups for container in containers)


def _lines(pid: int, name: str) -> Iterator[str]:
    with contextlib.suppress(OSError):
        yield from Path(f"/proc/{pid}/{name}").read_text(errors="replace").splitlines()
