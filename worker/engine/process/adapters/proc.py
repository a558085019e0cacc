"""Process utilities that are safe against PID reuse.

A pidfd is opened first and the process's identity is verified afterward, so signals never reach an
unrelated process.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import select
import signal
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from pathlib import Path

from skep.runtime.env import Env
from skep.worker.engine.adapters.procfs import (
    all_stats,
    open_if,
    open_unchanged,
    read_boot_id,
    read_stat,
    send_signal,
)
from skep.worker.engine.core.procstat import Stat
from skep.worker.engine.process.core.records import MainProcess

log = logging.getLogger(__name__)


PROC = Path("/proc")
# How long each kill round waits for the processes to exit.
KILL_ROUND_S = 1.0
# Multiple rounds are needed for processes that fork faster than they are killed.
KILL_ROUNDS = 20


def read_startup_id() -> str:
    """Return an ID of the current boot that also changes if the node is a restarted container."""
    with contextlib.suppress(PermissionError):  # /proc may hide the processes of other users.
        if init := read_stat(1):
            return f"{read_boot_id()} {init.start_ticks}"
    return read_boot_id()


def find_main(script: str, outputs: Collection[str]) -> MainProcess | None:
    """Scan for a task's main process when its `main` file is unreadable. Return None if not found.

    The process is identified as a child of the shim that runs `script`. If the shim is gone, it is
    identified by writing to one of `outputs`.
    """
    stats = sorted(all_stats(), key=lambda stat: stat.start_ticks)
    shims = {stat.pid for stat in stats if script.encode() in _read_fields(stat.pid, "cmdline")}
    for stat in stats:
        is_shim_child = stat.parent in shims
        is_orphan_leader = not shims and stat.pid == stat.session
        if stat.is_alive and (
            is_shim_child or (is_orphan_leader and _writes_to(stat.pid, outputs))
        ):
            return MainProcess(
                boot_id=read_boot_id(),
                pid=stat.pid,
                shim_pid=stat.parent if is_shim_child else 0,
                start_ticks=stat.start_ticks,
            )
    return None


def arguments(pid: int) -> tuple[str, ...]:
    """Return a process's command line, or () if it has exited."""
    return tuple(
        argument.decode(errors="replace") for argument in _read_fields(pid, "cmdline")[:-1]
    )


def _writes_to(pid: int, outputs: Collection[str]) -> bool:
    try:
        return any(os.readlink(PROC / str(pid) / "fd" / number) in outputs for number in "12")
    except OSError:
        return False


def _read_fields(pid: int, name: str) -> list[bytes]:
    try:
        return (PROC / str(pid) / name).read_bytes().split(b"\0")
    except OSError:
        return []


def get_start_time_ns(main: MainProcess) -> int:
    """Return the wall-clock start time of a process from the current boot."""
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - main.start_ticks / os.sysconf("SC_CLK_TCK")
    return time.time_ns() - int(age_s * 1e9)


def open_main(main: MainProcess) -> int | None:
    """Open a pidfd for a task's main process. Return None if it has exited."""
    return open_if(main.pid, lambda stat: stat.start_ticks == main.start_ticks)


def has_exited(main: MainProcess) -> bool:
    """Return whether a task's main process has exited."""
    fd = open_main(main)
    if fd is not None:
        os.close(fd)
    return fd is None


def open_shim(main: MainProcess) -> int | None:
    """Open a pidfd for a task's shim. Return None if it has exited.

    PID reuse is detected by start time: a real shim started no later than its task.
    """
    return open_if(main.shim_pid, lambda stat: stat.start_ticks <= main.start_ticks)


def signal_main(main: MainProcess, number: int) -> bool:
    """Send a signal to a task's main process. Return False if it has exited."""
    fd = open_main(main)
    if fd is None:
        return False
    try:
        return send_signal(fd, number)
    finally:
        os.close(fd)


def kill_stuck_shim(main: MainProcess) -> None:
    """Kill a shim that is suspended or blocked on I/O and has not recorded its task's exit."""
    fd = open_main(main)
    if fd is None:
        fd = open_shim(main)
        if fd is None:
            return
        send_signal(fd, signal.SIGKILL)
    os.close(fd)


def kill_sessions(mains: Iterable[MainProcess]) -> None:
    """Kill all processes in the tasks' sessions and wait for them to exit. Raises TimeoutError."""
    sessions = {main.pid: main for main in mains}

    def open_members() -> list[int]:
        # A member that just exited may have forked another, so scan again.
        while remaining := _members(sessions):
            if pidfds := [fd for stat in remaining if (fd := open_unchanged(stat)) is not None]:
                return pidfds
        return []

    kill_until_gone(open_members, f"sessions {sorted(sessions)}")


def kill_until_gone(open_all: Callable[[], list[int]], what: str) -> None:
    """Kill the processes returned as pidfds by `open_all`, repeating until it returns none.

    Raises:
        TimeoutError: Processes are stuck in the kernel or fork too fast.
    """
    for _ in range(KILL_ROUNDS):
        pidfds = open_all()
        if not pidfds:
            return
        try:
            for fd in pidfds:
                send_signal(fd, signal.SIGKILL)
            wait_for_all(pidfds, KILL_ROUND_S)
        finally:
            for fd in pidfds:
                os.close(fd)
    raise TimeoutError(f"timed out waiting for processes in {what} to exit")


def _members(sessions: dict[int, MainProcess]) -> list[Stat]:
    stats = all_stats()
    # A session ID cannot be reused as a PID while the session has members. If a newer process has
    # that PID, the session is gone and the process is unrelated.
    for stat in stats:
        if stat.pid in sessions and stat.start_ticks != sessions[stat.pid].start_ticks:
            sessions = {pid: main for pid, main in sessions.items() if pid != stat.pid}
    # A main process that has not called setsid yet is still in its shim's session.
    return [s for s in stats if s.is_alive and (s.session in sessions or s.pid in sessions)]


def wait_for_all(pidfds: Iterable[int], timeout_s: float) -> None:
    """Block until all the processes have exited or the timeout expires."""
    poller = select.poll()
    remaining = set(pidfds)
    for fd in remaining:
        poller.register(fd, select.POLLIN)
    while remaining and (ready := poller.poll(timeout_s * 1000)):
        for fd, _ in ready:
            poller.unregister(fd)
            remaining.discard(fd)


def reap_shim(main: MainProcess) -> None:
    """Reap a task's shim, unless another child process has reused its PID."""
    stat = read_stat(main.shim_pid)
    if stat is not None and stat.start_ticks <= main.start_ticks:
        reap(main.shim_pid)


def reap(pid: int) -> None:
    """Reap a process if it has exited and is a child of this process."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


# Kills the remaining processes of exited tasks in batches.
#
# Scanning /proc takes milliseconds, so tasks that exit during one sweep share the next.
class Sweeper:
    """Kills leftover task processes in batches. `in_thread` runs a blocking function."""

    def __init__(self, env: Env, in_thread: Callable[..., Awaitable[None]]) -> None:
        self._env = env
        self._in_thread = in_thread
        self._waiting: list[tuple[MainProcess, asyncio.Future[None]]] = []
        self._is_busy = False

    async def sweep(self, main: MainProcess) -> None:
        """Kill all processes in a task's session and wait for them to exit."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((main, done))
        if not self._is_busy:
            self._is_busy = True
            self._env.spawn("engine-sweep", self._run())
        await done

    async def _run(self) -> None:
        try:
            while self._waiting:
                batch, self._waiting = self._waiting, []
                await self._sweep_all(batch)
        finally:
            self._is_busy = False

    async def _sweep_all(self, batch: list[tuple[MainProcess, asyncio.Future[None]]]) -> None:
        try:
            await self._in_thread(kill_sessions, [main for main, _ in batch])
        except TimeoutError as error:
            log.warning("why=%s", error)
        finally:
            for _, done in batch:
                if not done.done():
                    done.set_result(None)
