"""Removes control groups that the engine has left behind, and kills processes in them."""

from __future__ import annotations

import contextlib
import os
import signal
from functools import lru_cache, partial
from pathlib import Path

from skep.domain.messages.execution import TaskUsage
from skep.worker.engine.adapters import kernelfiles
from skep.worker.engine.docker.core.stats import files_of, read_mounts, usage_of

ROOT = Path("/sys/fs/cgroup")
PROCESSES = Path("/proc")
# Podman's processes for containers are in this group, below the containers' own folder.
HOLDERS = "conmon"
# The paths of so many containers' files are remembered: more than a node runs.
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


class UsageReader:
    """Reads what containers use from the machine's control groups. The engine would be asked over
    HTTP, and read the same files. Calls block."""

    def __init__(self) -> None:
        mounts = read_mounts(kernelfiles.read("/proc/self/mountinfo") or "")
        self._files_of = lru_cache(CONTAINERS_KEPT)(partial(files_of, mounts=mounts))
        self._machine_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        self._own_network = _network_of("self")

    def read(self, pid: int) -> TaskUsage | None:
        """The usage of the container of this process; None if there is no such process, or no
        container."""
        files = self._files_of(kernelfiles.read(f"/proc/{pid}/cgroup") or "")
        if not files:
            return None
        texts = {
            name: text
            for name, path in files.items()
            if (text := kernelfiles.read(path)) is not None
        }
        has_network = _network_of(pid) not in (self._own_network, "")
        devices = kernelfiles.read(f"/proc/{pid}/net/dev") if has_network else None
        return usage_of(texts, self._machine_bytes, devices)


def _network_of(process: int | str) -> str:
    """The name of a process's network namespace; "" if it has ended."""
    try:
        return os.readlink(f"/proc/{process}/ns/net")
    except OSError:
        return ""
