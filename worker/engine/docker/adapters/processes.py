"""Finds, watches and signals the processes of containers without their engine.

A container's main process is normally PID 1 of a namespace. The kernel then kills all of the
container's other processes when it exits, and reports its exit only after theirs, so one pidfd
covers the whole container. Other containers are found by their cgroups in /proc, which works with
any layout of the cgroup file systems.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import select
import signal
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

from skep.domain.filesystems import KernelMount, parse_mounts
from skep.runtime import syscalls
from skep.runtime.pidfd import open_process
from skep.worker.engine.adapters import kernelfiles, procfs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.exits import EXIT_SIGNAL_BASE
from skep.worker.engine.docker.adapters import cgroups
from skep.worker.engine.docker.core import membership
from skep.worker.engine.docker.core.records import ProcessIdentity
from skep.worker.storage.adapters.storage import PINS

# Since Linux 6.15, this ioctl returns the status of a reaped process in `struct pidfd_info`.
_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040FF0B, 1 << 3
_PIDFD_INFO = struct.Struct("Q52xi")
# The index of `exit_code` in /proc/PID/stat, counted from the field after the command name.
_STAT_EXIT_CODE = 49
# The index of `flags`, and the flag of a thread that is exiting.
_STAT_FLAGS, _PF_EXITING = 6, 0x4


class ContainerProcesses:
    """Implements `skep.worker.engine.supervision.Processes`. Call `close` when done."""

    def __init__(
        self, work: BackgroundWork, container_id: str, pid: int, identity: ProcessIdentity
    ) -> None:
        self._work = work
        self._container_id = container_id
        self._pid = pid
        self._pidfd = open_process(pid)
        self._is_init = procfs.is_namespace_init(pid)
        # The pidfd was opened first, so it refers to the process that is verified here.
        if _identify(pid) != identity:
            self.close()
            self._is_init = False
        self.exit_code: int | None = None
        """The main process's exit code, once `wait` has returned, if the kernel provides it."""
        self.on_exit: Callable[[], None] | None = None
        """Called by `wait` as soon as the main process has exited."""

    @property
    def has_exited(self) -> bool:
        """Whether the main process has exited."""
        return self._pidfd is None or _has_exited(self._pidfd)

    @property
    def is_exiting(self) -> bool:
        """Whether the main process has exited, or is waiting for its PID namespace to empty."""
        return self.has_exited or _is_exiting(self._pid)

    async def wait(self) -> int | None:
        if self._pidfd is not None:
            await _wait_for_exit(self._pidfd)
            self.exit_code = _read_exit_code(self._pid, self._pidfd)
        if self.on_exit is not None:
            self.on_exit()
        if not self._is_init:
            await kill_container(self._work, self._container_id)
        return self.exit_code

    def signal(self, number: int) -> None:
        # When the main process is killed, the kernel or `wait` kills the other processes.
        if self._pidfd is not None and not self.has_exited:
            procfs.send_signal(self._pidfd, number)
            cgroups.thaw(self._container_id, self._pid)

    def close(self) -> None:
        """Release the pidfd. `wait` must not be in progress."""
        self.on_exit = None
        if self._pidfd is not None:
            os.close(self._pidfd)
            self._pidfd = None


def identify_main(container_id: str, pid: int) -> ProcessIdentity | None:
    """Return the identity of a container's main process, or None if it is not visible."""
    identity = _identify(pid)
    return identity if _is_member(container_id, pid) else None


def list_containers() -> dict[str, list[int]]:
    """Return the PIDs of each container of any engine on this machine, oldest first. Blocks."""
    enclosing = membership.list_container_ids(_read_cgroups("self"))
    containers = defaultdict(list)
    for name in filter(str.isdecimal, os.listdir("/proc")):
        container_id = membership.find_container_id(_read_cgroups(name), enclosing)
        if container_id and (stat := procfs.read_stat(int(name))) and _has_threads(stat.pid):
            containers[container_id].append(stat)
    return {
        container_id: [stat.pid for stat in sorted(stats, key=lambda stat: stat.start_ticks)]
        for container_id, stats in containers.items()
    }


def list_mounts(pid: int, ancestor: str) -> list[tuple[str, bool]]:
    """Return the node's paths that a process has mounted, and whether each is writable. Blocks.

    Unless `ancestor` is empty, only paths below a directory with that name are returned.
    """
    mounts = [
        mount
        for mount in _read_mounts(pid)
        if not ancestor or f"/{ancestor}/" in mount.root
        # A mount of / or /run, as in a monitoring agent, brings the pins of all tasks with it.
        if f"/{PINS.name}/" not in mount.point
    ]
    node_mounts = _read_mounts("self") if mounts else []
    return [
        (path, mount.is_writable)
        for mount in mounts
        for path in membership.locate_mount(mount, node_mounts)
    ]


async def kill_container(work: BackgroundWork, container_id: str) -> int:
    """Kill the processes in a container's cgroup, wait for them, and return how many there were.

    An agent without root can only wait.
    """
    count = 0
    while container_id and (pids := (await work.in_thread(list_containers)).get(container_id)):
        count += len(pids)
        _kill_all(container_id, pids)
        for pid in pids:
            if (pidfd := open_member(container_id, pid)) is not None:
                try:
                    await _wait_for_exit(pidfd)
                finally:
                    os.close(pidfd)
    return count


def _kill_all(container_id: str, pids: Iterable[int]) -> None:
    for pid in pids:
        if (pidfd := open_member(container_id, pid)) is not None:
            with contextlib.suppress(PermissionError):
                procfs.send_signal(pidfd, signal.SIGKILL)
            os.close(pidfd)
            cgroups.thaw(container_id, pid)


def open_member(container_id: str, pid: int) -> int | None:
    """Return a pidfd for a process, or None if it is not a visible process of the container."""
    pidfd = open_process(pid)
    if pidfd is not None and not _is_member(container_id, pid):
        os.close(pidfd)
        return None
    return pidfd


def _is_member(container_id: str, pid: int) -> bool:
    return container_id in membership.list_container_ids(_read_cgroups(pid))


def _has_threads(pid: int) -> bool:
    """Return whether a process still runs. It is shown as a zombie once its first thread exits."""
    if (pidfd := open_process(pid)) is None:
        return False
    has_exited = _has_exited(pidfd)
    os.close(pidfd)
    return not has_exited


def _is_exiting(pid: int) -> bool:
    """Return whether all of a process's remaining threads are exiting."""
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError as error:
        return not isinstance(error, PermissionError)
    stats = (kernelfiles.read(f"/proc/{pid}/task/{thread}/stat") for thread in threads)
    flags = (int(stat.rpartition(")")[2].split()[_STAT_FLAGS]) for stat in stats if stat)
    return all(value & _PF_EXITING for value in flags)


def _has_exited(pidfd: int) -> bool:
    poller = select.poll()
    poller.register(pidfd, select.POLLIN)
    return bool(poller.poll(0))


def _read_cgroups(process: int | str) -> str:
    return kernelfiles.read(f"/proc/{process}/cgroup") or ""


def _read_mounts(process: int | str) -> list[KernelMount]:
    return parse_mounts(kernelfiles.read(f"/proc/{process}/mountinfo") or "")


def _identify(pid: int) -> ProcessIdentity | None:
    with contextlib.suppress(PermissionError):  # /proc may hide the processes of other users.
        if (stat := procfs.read_stat(pid)) is not None:
            return ProcessIdentity(boot_id=procfs.read_boot_id(), start_ticks=stat.start_ticks)
    return None


async def _wait_for_exit(pidfd: int) -> None:
    loop = asyncio.get_running_loop()
    exited: asyncio.Future[None] = loop.create_future()
    loop.add_reader(pidfd, lambda: None if exited.done() else exited.set_result(None))
    try:
        await exited
    finally:
        loop.remove_reader(pidfd)


def _read_exit_code(pid: int, pidfd: int) -> int | None:
    """Return the exit code of a process that has exited, or None if the kernel does not tell."""
    status = _read_zombie_status(pid, pidfd)
    if status is None:
        status = _read_reaped_status(pidfd)
    if status is None:
        return None
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else EXIT_SIGNAL_BASE - code


def _read_zombie_status(pid: int, pidfd: int) -> int | None:
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        # The field reads as 0 without the permission that this link also requires.
        os.readlink(f"/proc/{pid}/ns/pid")
        # This fails once the process has been reaped, after which its PID may have been reused.
        syscalls.pidfd_send_signal(pidfd, 0)
        return int(fields[_STAT_EXIT_CODE])
    except (OSError, IndexError):
        return None


def _read_reaped_status(pidfd: int) -> int | None:
    try:
        info = fcntl.ioctl(pidfd, _PIDFD_GET_INFO, _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0))
    except OSError:
        return None
    mask, status = _PIDFD_INFO.unpack(info)
    return status if mask & _PIDFD_INFO_EXIT else None
