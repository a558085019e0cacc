"""Reads process metadata from /proc, and signals processes safely against PID reuse."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from skep.runtime import syscalls
from skep.runtime.pidfd import open_process
from skep.worker.engine.core.procstat import Stat, parse_stat


def read_stat(pid: int) -> Stat | None:
    """Return a process's parsed /proc/PID/stat, or None if it has exited."""
    try:
        fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
    except (FileNotFoundError, ProcessLookupError):
        return None
    try:
        return parse_stat(os.read(fd, 4096).decode(errors="replace"))
    except ProcessLookupError:
        return None
    finally:
        os.close(fd)


def read_boot_id() -> str:
    """Return the kernel's random ID for the current boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def is_namespace_init(pid: int) -> bool:
    """Return whether a process is PID 1 of a nested PID namespace."""
    try:
        lines = Path(f"/proc/{pid}/status").read_bytes().splitlines()
    except OSError:
        return False
    return any(line.startswith(b"NSpid:") and line.split()[2:][-1:] == [b"1"] for line in lines)


def all_stats() -> list[Stat]:
    """Return the parsed /proc/PID/stat of every process in this PID namespace."""
    pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    return [stat for stat in map(read_stat, pids) if stat is not None]


def open_if(pid: int, matches: Callable[[Stat], bool]) -> int | None:
    """Open a pidfd for a live process if it satisfies `matches`. Otherwise, return None."""
    fd = open_process(pid)
    if fd is None:
        return None
    stat = read_stat(pid)
    if stat is not None and stat.is_alive and matches(stat):
        return fd
    os.close(fd)
    return None


def open_unchanged(process: Stat) -> int | None:
    """Open a pidfd for a process. Return None if it has exited, even if its PID was reused."""
    return open_if(process.pid, lambda stat: stat.start_ticks == process.start_ticks)


def send_signal(pidfd: int, number: int) -> bool:
    """Send a signal to a process. Return False if it has exited."""
    try:
        syscalls.pidfd_send_signal(pidfd, number)
    except ProcessLookupError:
        return False
    return True
