"""Start, find and stop processes on this machine.

A process is identified by its PID and start time. It is found by its command line, which contains a
path unique to it, so there are no PID files to go stale after a crash.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from skep.runtime import syscalls
from skep.runtime.pidfd import open_process

PROC = Path("/proc")
# exec usually takes microseconds, but can take longer on an overloaded machine.
EXEC_DEADLINE_S = 1.0
# Commands that run longer than this are reported to the user as slow.
SLOW_S = 2.0


class ProcessInfo(NamedTuple):
    """A running process."""

    pid: int
    start_ticks: int
    """Start time, in clock ticks since boot."""
    state: str
    """State code from proc(5), such as T for stopped or Z for zombie."""
    rss_bytes: int


def start_detached(
    arguments: tuple[str, ...], *, log: Path, cwd: Path, environ: Mapping[str, str]
) -> int:
    """Start a process that outlives this one and its terminal, and return its PID."""
    log.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with open(log, "ab") as output:
        child = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            cwd=cwd,
            env=dict(environ),
            start_new_session=True,
        )
    # Never wait for the child. It is reparented to init when this command exits.
    child.returncode = 0
    _await_command_line(child.pid)
    return child.pid


def run_parallel(
    commands: Sequence[tuple[str, ...]],
    *,
    timeout_s: float,
    on_slow: Callable[[int], None] = lambda number: None,
) -> list[subprocess.CompletedProcess[str]]:
    """Run commands in parallel and return their results in the same order.

    Args:
        commands: The command lines to run.
        timeout_s: Time after which a command is killed.
        on_slow: Called with the index of each command that runs for longer than `SLOW_S`.
    """
    from concurrent.futures import ThreadPoolExecutor

    def run(number: int) -> subprocess.CompletedProcess[str]:
        child = subprocess.Popen(
            commands[number],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            output, errors = child.communicate(timeout=SLOW_S)
        except subprocess.TimeoutExpired:
            on_slow(number)
            try:
                output, errors = child.communicate(timeout=timeout_s - SLOW_S)
            except subprocess.TimeoutExpired:
                child.kill()
                output, errors = child.communicate()
        return subprocess.CompletedProcess(child.args, child.returncode, output, errors)

    with ThreadPoolExecutor(max(1, len(commands))) as threads:
        return list(threads.map(run, range(len(commands))))


def last_error_line(result: subprocess.CompletedProcess[str]) -> str:
    """Return the last line of a failed command's stderr."""
    return (result.stderr.strip().splitlines() or ["no error output"])[-1]


def _await_command_line(pid: int) -> None:
    """Wait until exec has set the command line, which is used to find the process."""
    deadline = time.monotonic() + EXEC_DEADLINE_S
    while look_up(pid) is not None and not _command_line(pid):
        if time.monotonic() > deadline:
            return
        time.sleep(0.001)


def command_lines() -> Iterator[tuple[int, tuple[str, ...]]]:
    """Yield the PID and arguments of every running process."""
    for entry in os.listdir(PROC):
        if entry.isdigit() and (data := _command_line(int(entry))):
            yield int(entry), tuple(os.fsdecode(data).rstrip("\0").split("\0"))


def _command_line(pid: int) -> bytes:
    try:
        return (PROC / str(pid) / "cmdline").read_bytes()
    except OSError:
        return b""


def look_up(pid: int) -> ProcessInfo | None:
    """Return the process with this PID, or None if it is not running."""
    process = _look_up_any(pid)
    return None if process is None or process.state in "ZX" else process


def _look_up_any(pid: int) -> ProcessInfo | None:
    try:
        text = (PROC / str(pid) / "stat").read_text()
    except OSError:
        return None
    # The command name is in parentheses and may itself contain parentheses.
    fields = text.rpartition(")")[2].split()
    state, start_ticks, rss_pages = fields[0], int(fields[19]), int(fields[21])
    return ProcessInfo(pid, start_ticks, state, rss_pages * os.sysconf("SC_PAGE_SIZE"))


def age_s(process: ProcessInfo) -> float:
    """Return the number of seconds since the process started."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - process.start_ticks / os.sysconf("SC_CLK_TCK")


def send_signal(process: ProcessInfo, number: signal.Signals) -> bool:
    """Send a signal to a process, guarding against PID reuse. Return False if it has exited.

    Raises:
        PermissionError: The caller is not allowed to signal the process.
    """
    fd = _open_pid(process)
    if fd is None:
        return False
    try:
        syscalls.pidfd_send_signal(fd, number)
        if number is signal.SIGTERM:
            # A stopped process would not handle SIGTERM until it is resumed.
            syscalls.pidfd_send_signal(fd, signal.SIGCONT)
        return True
    except ProcessLookupError:
        return False
    finally:
        os.close(fd)


def wait_for_exit(processes: list[ProcessInfo], timeout_s: float) -> list[ProcessInfo]:
    """Wait up to `timeout_s` for processes to exit, and return any that are still running."""
    deadline = time.monotonic() + timeout_s
    remaining = []
    for process in processes:
        # A process appears dead once its main thread exits, but other threads may still hold its
        # ports.
        fd = _open_pid(process, _look_up_any)
        if fd is None:
            continue
        try:
            poll = select.poll()
            poll.register(fd, select.POLLIN)
            if not poll.poll(max(0, int((deadline - time.monotonic()) * 1000))):
                remaining.append(process)
        finally:
            os.close(fd)
    return remaining


def terminate(processes: list[ProcessInfo], grace_s: float) -> list[ProcessInfo]:
    """Send SIGTERM, then SIGKILL after `grace_s`. Return the processes that were killed."""
    for process in processes:
        send_signal(process, signal.SIGTERM)
    remaining = wait_for_exit(processes, grace_s)
    for process in remaining:
        send_signal(process, signal.SIGKILL)
    wait_for_exit(remaining, grace_s)
    return remaining


def _open_pid(
    process: ProcessInfo, lookup: Callable[[int], ProcessInfo | None] = look_up
) -> int | None:
    fd = open_process(process.pid)
    if fd is None:
        return None
    # The pid may have been reused before the descriptor was opened.
    current = lookup(process.pid)
    if current is None or current.start_ticks != process.start_ticks:
        os.close(fd)
        return None
    return fd
