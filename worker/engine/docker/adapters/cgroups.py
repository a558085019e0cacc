"""Removes control groups that the engine has left behind, and kills processes in them."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from skep.domain.messages.execution import TaskUsage
from skep.worker.engine.adapters import kernelfiles
from skep.worker.engine.docker.core.stats import files_of, read_mounts, usage_of

ROOT = Path("/sys/fs/cgroup")
PROCESSES = Path("/proc")
# Podman's processes for containers are in this group, below the containers' own folder.
HOLDERS = "conmon"
# So many containers are remembered: more than a node runs.
CONTAINERS_KEPT = 1024


def kill(container_id: str) -> int:
    """Kill all processes in a container's control groups. Returns their number."""
    found = 0
    for folder in PROCESSES.iterdir():
        with contextlib.suppress(OSError):
            if folder.name.isdecimal() and container_id in (folder / "cgroup").read_text():
                os.kill(int(folder.name), signal.SIGKILL)
                found += 1
    return found


def kill_holders(container_id: str) -> None:
    """Kill Podman's processes for a removed container. Those for programs that ran in it would stay
    for minutes to report their exits. Never raises."""
    for folder in PROCESSES.iterdir():
        with contextlib.suppress(OSError):
            if folder.name.isdecimal():
                program, *words = (folder / "cmdline").read_bytes().split(b"\0")
                if program.endswith(b"/conmon") and container_id.encode() in words:
                    os.kill(int(folder.name), signal.SIGKILL)


def prune(parent: str) -> bool:
    """Remove the empty group `parent` ("/skep/w1/containers") and its empty parents from all trees.
    Returns whether only Podman's processes for containers are left in it. Never raises."""
    if not parent:
        return False
    is_held = False
    with contextlib.suppress(OSError):
        trees = [ROOT, *(path for path in ROOT.iterdir() if path.is_dir())]
        for tree in trees:
            folder = tree / parent.lstrip("/")
            with contextlib.suppress(OSError):
                (folder / HOLDERS).rmdir()
            with contextlib.suppress(OSError):
                is_held |= [path.name for path in folder.iterdir() if path.is_dir()] == [HOLDERS]
                while folder != tree:
                    folder.rmdir()
                    folder = folder.parent
    return is_held


class _Paths(NamedTuple):
    """Where a container's counters are: its control groups' `files` by name, and its network
    `devices`, which is None on the node's own network."""

    files: Mapping[str, str]
    devices: str | None


class UsageReader:
    """Reads what containers use from the machine's control groups, each file of them by `read`. The
    engine would be asked over HTTP, and read the same files. Calls block."""

    def __init__(self, read: kernelfiles.Read = kernelfiles.read) -> None:
        self._read = read
        self._mounts = read_mounts(kernelfiles.read("/proc/self/mountinfo") or "")
        self._machine_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        self._own_network = _network_of("self")
        self._known: dict[int, _Paths] = {}

    def read(self, pid: int) -> TaskUsage | None:
        """The usage of the container of this process; None if there is no such process, or no
        container."""
        known = self._known.get(pid)
        if known is not None and (usage := self._usage(known)) is not None:
            return usage
        # It is new, or its control groups are gone and the pid may be another container's.
        files = files_of(kernelfiles.read(f"/proc/{pid}/cgroup") or "", self._mounts)
        has_network = _network_of(pid) not in (self._own_network, "")
        if len(self._known) >= CONTAINERS_KEPT:
            self._known.clear()
        found = self._known[pid] = _Paths(files, f"/proc/{pid}/net/dev" if has_network else None)
        return self._usage(found)

    def _usage(self, of: _Paths) -> TaskUsage | None:
        texts = {
            name: text for name, path in of.files.items() if (text := self._read(path)) is not None
        }
        if not texts:
            return None
        # Never kept open, since that would keep the namespace with its addresses.
        devices = of.devices and kernelfiles.read(of.devices)
        return usage_of(texts, self._machine_bytes, devices)


def _network_of(process: int | str) -> str:
    """The name of a process's network namespace; "" if it has ended."""
    try:
        return os.readlink(f"/proc/{process}/ns/net")
    except OSError:
        return ""
