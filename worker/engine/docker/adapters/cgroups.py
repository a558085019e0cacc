"""Cleans up cgroups left behind by the engine, and reads container resource usage."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from skep.domain.messages.execution import TaskUsage
from skep.worker.engine.adapters import kernelfiles
from skep.worker.engine.docker.core.membership import list_container_ids
from skep.worker.engine.docker.core.stats import find_usage_files, parse_usage, read_mounts

ROOT = Path("/sys/fs/cgroup")
PROCESSES = Path("/proc")
# Podman runs its conmon processes in this cgroup, under the containers' parent cgroup.
CONMON_CGROUP = "conmon"
# Number of containers to cache, which is more than a node ever runs.
CONTAINER_CACHE_SIZE = 1024
# For cgroup v1 and v2: the directory of the hierarchy, and the file and value that thaw a cgroup.
_FREEZERS = {"freezer": ("freezer", "freezer.state", "THAWED"), "": ("", "cgroup.freeze", "0")}


def thaw(container_id: str, pid: int) -> None:
    """Resume a paused container, as the engine does before it stops one. Errors are ignored."""
    for line in (kernelfiles.read(f"/proc/{pid}/cgroup") or "").splitlines():
        _, controllers, path = line.split(":", 2)
        # The process may be in a cgroup below the container's.
        outer, found, inner = path.partition(container_id)
        if found and controllers in _FREEZERS:
            hierarchy, name, value = _FREEZERS[controllers]
            directory = ROOT / hierarchy / f"{outer}{found}{inner.partition('/')[0]}".lstrip("/")
            for cgroup in (directory, ROOT / hierarchy / path.lstrip("/")):
                with contextlib.suppress(OSError), (cgroup / name).open("r+") as file:
                    file.write(value)


def kill_conmon(container_id: str) -> None:
    """Kill Podman's conmon processes for a removed container, ignoring errors.

    The conmon processes of exec sessions would otherwise linger for minutes to report exit codes.
    """
    for proc_dir in PROCESSES.iterdir():
        with contextlib.suppress(OSError):
            if proc_dir.name.isdecimal():
                executable, *args = (proc_dir / "cmdline").read_bytes().split(b"\0")
                if executable.endswith(b"/conmon") and container_id.encode() in args:
                    os.kill(int(proc_dir.name), signal.SIGKILL)


def prune(parent: str, container_ids: Collection[str]) -> bool:
    """Remove a cgroup, its children and its ancestors from all hierarchies, if they are empty.

    If dockerd dies, `runc create` is killed, and the engine may never remove the cgroups that it
    had created (Docker 28.2.2, containerd 1.6.20). Errors are ignored.

    Args:
        parent: Path of the cgroup, such as "/skep/w1/containers".
        container_ids: The children to keep, because the engine may still read their OOM counters.

    Returns:
        Whether Podman's conmon cgroup is the only child left in it.
    """
    if not parent:
        return False
    has_only_conmon = False
    with contextlib.suppress(OSError):
        hierarchies = [ROOT, *(path for path in ROOT.iterdir() if path.is_dir())]
        for hierarchy in hierarchies:
            directory = hierarchy / parent.lstrip("/")
            with contextlib.suppress(OSError):
                for name in _list_children(directory):
                    if set(list_container_ids(name)).isdisjoint(container_ids):
                        with contextlib.suppress(OSError):
                            (directory / name).rmdir()
                has_only_conmon |= _list_children(directory) == [CONMON_CGROUP]
                while directory != hierarchy:
                    directory.rmdir()
                    directory = directory.parent
    return has_only_conmon


def _list_children(cgroup: Path) -> list[str]:
    return [path.name for path in cgroup.iterdir() if path.is_dir()]


class _Paths(NamedTuple):
    """The paths of a container's usage counters."""

    files: Mapping[str, str]
    """Paths of the cgroup files, by file name."""
    devices: str | None
    """Path of the network device statistics, or None with host networking."""


class UsageReader:
    """A blocking reader of container resource usage.

    It reads cgroup files directly using `read`. The engine would read the same files, with the
    added cost of an HTTP request. Network usage is omitted for the processes that satisfy
    `has_joined_network`, because the owner of their namespace reports it.
    """

    def __init__(
        self,
        read: kernelfiles.Read = kernelfiles.read,
        has_joined_network: Callable[[int], bool] = lambda _: False,
    ) -> None:
        self._has_joined_network = has_joined_network
        self._read = read
        self._mounts = read_mounts(kernelfiles.read("/proc/self/mountinfo") or "")
        self._machine_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        self._host_network = _get_network_namespace("self")
        self._paths_by_pid: dict[int, _Paths] = {}

    def read(self, pid: int) -> TaskUsage | None:
        """Return the usage of a process's container, or None if there is no such container."""
        cached = self._paths_by_pid.get(pid)
        if cached is not None and (usage := self._read_usage(cached)) is not None:
            return usage
        # Either the PID is new, or its cgroups are gone and another container may have reused it.
        files = find_usage_files(kernelfiles.read(f"/proc/{pid}/cgroup") or "", self._mounts)
        has_network = _get_network_namespace(pid) not in (self._host_network, "")
        has_network = has_network and not self._has_joined_network(pid)
        if len(self._paths_by_pid) >= CONTAINER_CACHE_SIZE:
            self._paths_by_pid.clear()
        paths = self._paths_by_pid[pid] = _Paths(
            files, f"/proc/{pid}/net/dev" if has_network else None
        )
        return self._read_usage(paths)

    def _read_usage(self, paths: _Paths) -> TaskUsage | None:
        texts = {
            name: text
            for name, path in paths.files.items()
            if (text := self._read(path)) is not None
        }
        if not texts:
            return None
        # Never cache this file: holding it open would keep the namespace and its addresses alive.
        devices = paths.devices and kernelfiles.read(paths.devices)
        return parse_usage(texts, self._machine_bytes, devices)


def _get_network_namespace(process: int | str) -> str:
    """Return the name of a process's network namespace, or "" if the process has exited."""
    try:
        return os.readlink(f"/proc/{process}/ns/net")
    except OSError:
        return ""
