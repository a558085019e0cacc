"""Cgroup management for the process engine, used to enforce task resource limits.

Both cgroup v1 and v2 are supported. Hybrid mode is treated as v1, which has the controllers.
Cgroups are created only if the engine has permission, and only for tasks with limits:
`<controller>/skep/<node>/<task>` in v1 and `skep/<node>/<task>` in v2. The parent cgroups are
removed when the last task cgroup is removed.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from skep.domain.base import TaskId
from skep.domain.spec.service import Resources
from skep.runtime.diskwork import open_fd
from skep.runtime.pidfd import open_process
from skep.worker.engine.process.adapters.proc import kill_until_gone
from skep.worker.storage.adapters.directories import read_mounts

log = logging.getLogger(__name__)

CONTROLLERS = ("memory", "cpu", "pids")
TOP = "skep"
# The kernel's default period. The kernel rejects a quota below 1% of it.
CPU_PERIOD_US = 100_000
CPU_MIN_QUOTA_US = 1_000
CORE_NANO = 1_000_000_000
MAKE_ATTEMPTS = 5


@dataclass(frozen=True)
class Cgroups:
    """The task cgroups of one node."""

    version: int
    bases: dict[str, Path]
    """Parent directory of the task cgroups, by controller. In v2, all controllers share one."""

    @property
    def note(self) -> str:
        """A description of the cgroups in use, for the node's attributes."""
        return f"cgroup v{self.version}: " + ", ".join(
            str(base) for base in self._base_directories()
        )

    def _base_directories(self) -> list[Path]:
        return list(dict.fromkeys(self.bases.values()))

    def paths(self, task_id: TaskId) -> tuple[str, ...]:
        """Return the directories of a task's cgroups."""
        return tuple(str(base / task_id) for base in self._base_directories())

    def create(self, task_id: TaskId, limits: Resources) -> None:
        """Create a task's cgroups and apply its limits. Raises OSError on failure."""
        for base in self._base_directories():
            _make_directory(base / task_id)
            for directory in (base.parent, base) if self.version == 2 else ():
                _delegate(directory)
        if limits.memory_bytes is not None:
            self._limit_memory(self.bases["memory"] / task_id, limits.memory_bytes)
        if limits.cpu_nano is not None:
            quota = max(CPU_MIN_QUOTA_US, limits.cpu_nano * CPU_PERIOD_US // CORE_NANO)
            directory = self.bases["cpu"] / task_id
            if self.version == 2:
                _write(directory / "cpu.max", f"{quota} {CPU_PERIOD_US}")
            else:
                _write(directory / "cpu.cfs_period_us", str(CPU_PERIOD_US))
                _write(directory / "cpu.cfs_quota_us", str(quota))
        if limits.pids is not None:
            _write(self.bases["pids"] / task_id / "pids.max", str(limits.pids))

    def _limit_memory(self, directory: Path, limit_bytes: int) -> None:
        # Like Docker, allow as much swap as memory. The file is absent without swap accounting.
        if self.version == 2:
            _write(directory / "memory.max", str(limit_bytes))
            swap, swap_bytes = directory / "memory.swap.max", limit_bytes
        else:
            _write(directory / "memory.limit_in_bytes", str(limit_bytes))
            swap, swap_bytes = directory / "memory.memsw.limit_in_bytes", 2 * limit_bytes
        if swap.exists():
            _write(swap, str(swap_bytes))

    def was_out_of_memory(self, task_id: TaskId) -> bool:
        """Return whether the kernel OOM-killed one of the task's processes."""
        name = "memory.events" if self.version == 2 else "memory.oom_control"
        try:
            text = (self.bases["memory"] / task_id / name).read_text()
        except OSError:
            return False
        counts = dict(line.split(maxsplit=1) for line in text.splitlines() if " " in line)
        return int(counts.get("oom_kill", "0")) > 0

    def remove(self, task_id: TaskId) -> None:
        """Kill any processes left in a task's cgroups, and remove the cgroups."""
        kill_all(self.paths(task_id))
        for base in self._base_directories():
            _remove_directory(base / task_id)
            for directory in (base, base.parent):
                if not _list_subdirectories(directory):
                    _remove_directory(directory)

    def clean(self, is_known: Callable[[TaskId], bool]) -> None:
        """Remove the cgroups of unknown tasks.

        This is safe because tasks are registered before their cgroups are created.
        """
        for name in {
            folder.name
            for base in self._base_directories()
            for folder in _list_subdirectories(base)
        }:
            # Directories with other names belong to the netproxy.
            if name.isalnum() and not is_known(TaskId(name)):
                try:
                    self.remove(TaskId(name))
                except OSError as error:
                    # A process is stuck in the kernel, possibly forever.
                    log.warning("task=%s cgroups=left why=%s", name, error)


def detect(name: str, mountinfo: Path = Path("/proc/self/mountinfo")) -> Cgroups | None:
    """Return the cgroups for the node `name`, or None if this process cannot create any."""
    v1, v2 = _mounts(mountinfo)
    if all(controller in v1 for controller in CONTROLLERS):
        tops = {controller: v1[controller] for controller in CONTROLLERS}
        version = 1
    elif v2 is not None:
        tops = dict.fromkeys(CONTROLLERS, v2)
        version = 2
    else:
        return None
    if not all(os.access(top, os.W_OK) for top in tops.values()):
        return None
    if v2 is not None and version == 2:
        try:
            _enable_root_controllers(v2)
        except OSError:
            return None
    return Cgroups(version, {c: top / TOP / name for c, top in tops.items()})


def kill_all(directories: Iterable[str]) -> None:
    """Kill all processes in the cgroups and wait for them to exit. Raises TimeoutError."""
    for directory in map(Path, directories):
        if (directory / "cgroup.kill").exists():
            _write(directory / "cgroup.kill", "1")
        kill_until_gone(partial(_open_all, directory), str(directory))


def _open_all(directory: Path) -> list[int]:
    pidfds: list[int] = []
    for pid in _pids(directory):
        fd = open_process(pid)
        if fd is None:
            continue
        # Check again, because the PID may have been reused before the pidfd was opened.
        if pid in _pids(directory):
            pidfds.append(fd)
        else:
            os.close(fd)
    return pidfds


def _pids(directory: Path) -> list[int]:
    try:
        # Processes in other PID namespaces are listed as 0.
        return [pid for pid in map(int, (directory / "cgroup.procs").read_text().split()) if pid]
    except OSError:
        return []


def _mounts(mountinfo: Path) -> tuple[dict[str, Path], Path | None]:
    """Return the mount points of the v1 controllers and the v2 hierarchy (see proc(5))."""
    v1: dict[str, Path] = {}
    v2 = None
    for mount in read_mounts(mountinfo):
        if mount.type == "cgroup":
            v1.update((name, Path(mount.point)) for name in mount.options if name in CONTROLLERS)
        elif mount.type == "cgroup2":
            v2 = Path(mount.point)
    return v1, v2


def _enable_root_controllers(top: Path) -> None:
    """Enable controllers at the top of the v2 hierarchy. Raises OSError on failure.

    Only the host's root cgroup may both contain processes and delegate controllers. In a container
    the top is an ordinary cgroup, so its processes are moved to a child cgroup, as Docker-in-Docker
    does.
    """
    if (top / "cgroup.type").exists() and not _is_delegated(top):
        init_cgroup = top / "init"
        init_cgroup.mkdir(exist_ok=True)
        for pid in _pids(top):
            try:
                _write(init_cgroup / "cgroup.procs", str(pid))
            except ProcessLookupError:
                continue
    _delegate(top)


def _delegate(directory: Path) -> None:
    """Enable the controllers for a cgroup's children."""
    if not _is_delegated(directory):
        _write(directory / "cgroup.subtree_control", " ".join(f"+{c}" for c in CONTROLLERS))


def _is_delegated(directory: Path) -> bool:
    return set(CONTROLLERS) <= set((directory / "cgroup.subtree_control").read_text().split())


def _make_directory(directory: Path) -> None:
    # Another node on this host may concurrently remove the shared parent cgroup when its last task
    # exits.
    for _ in range(MAKE_ATTEMPTS - 1):
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except FileNotFoundError:
            continue
        return
    directory.mkdir(parents=True, exist_ok=True)


def _write(path: Path, text: str) -> None:
    with open_fd(path, os.O_WRONLY) as fd:
        os.write(fd, text.encode())


def _list_subdirectories(directory: Path) -> list[Path]:
    try:
        return [entry for entry in directory.iterdir() if entry.is_dir()]
    except FileNotFoundError:
        return []


def _remove_directory(directory: Path) -> None:
    for child in _list_subdirectories(directory):
        _remove_directory(child)
    try:
        directory.rmdir()
    except OSError:
        # It is already gone or still has a zombie. The engine removes it on its next start.
        return
