"""Starts, finds and stops processes of this machine.

A process is identified by its pid and start time. It is found by its command line, which names a
file of its own, so that no pid file can be outdated after a crash.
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

from skep.runtime.pidfd import open_process

PROC = Path("/proc")
# Usually microseconds, but longer on an overloaded machine.
EXEC_DEADLINE_S = 1.0
# Users who wait longer than this want to know why.
SLOW_S = 2.0


class Found(NamedTuple):
    """A running process. `start_ticks` is in clock ticks since boot; `state` is a letter of
    proc(5): T is stopped by a signal, Z is dead and not yet waited for."""

    pid: int
    start_ticks: int
    state: str
    rss_bytes: int


def start_detached(
    arguments: tuple[str, ...], *, log: Path, folder: Path, environ: Mapping[str, str]
) -> int:
    """Start a process that outlives this one and its terminal; returns its pid. Raises OSError."""
    log.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with open(log, "ab") as output:
        child = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            cwd=folder,
            env=dict(environ),
            start_new_session=True,
        )
    # It isn't waited for: after this command, it belongs to init.
    child.returncode = 0
    _await_command_line(child.pid)
    return child.pid


def run_together(
    commands: Sequence[tuple[str, ...]],
    *,
    timeout_s: float,
    on_slow: Callable[[int], None] = lambda number: None,
) -> list[subprocess.CompletedProcess[str]]:
    """Run these programs at the same time; the results have the same order. A program is killed
    after `timeout_s`. `on_slow` is called with the number of each that runs for longer than
    `SLOW_S`."""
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


def last_word(done: subprocess.CompletedProcess[str]) -> str:
    """The last line that a failed program has printed."""
    return (done.stderr.strip().splitlines() or ["no reason was given"])[-1]


def _await_command_line(pid: int) -> None:
    """Wait until exec has set the command line, by which the process is found."""
    ends = time.monotonic() + EXEC_DEADLINE_S
    while look_up(pid) is not None and not _command_line(pid):
        if time.monotonic() > ends:
            return
        time.sleep(0.001)


def command_lines() -> Iterator[tuple[int, tuple[str, ...]]]:
    """Pids and arguments of all living processes."""
    for entry in os.listdir(PROC):
        if entry.isdigit() and (data := _command_line(int(entry))):
            yield int(entry), tuple(os.fsdecode(data).rstrip("\0").split("\0"))


def _command_line(pid: int) -> bytes:
    try:
        return (PROC / str(pid) / "cmdline").read_bytes()
    except OSError:
        return b""


def look_up(pid: int) -> Found | None:
    """The process with this pid; None if it doesn't live."""
    found = _look_up_any(pid)
    return None if found is None or found.state in "ZX" else found


def _look_up_any(pid: int) -> Found | None:
    try:
        text = (PROC / str(pid) / "stat").read_text()
    except OSError:
        return None
    # The command's name is in parentheses, and may have some itself.
    fields = text.rpartition(")")[2].split()
    state, start_ticks, rss_pages = fields[0], int(fields[19]), int(fields[21])
    return Found(pid, start_ticks, state, rss_pages * os.sysconf("SC_PAGE_SIZE"))


def age_s(found: Found) -> float:
    """Seconds since the process started."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - found.start_ticks / os.sysconf("SC_CLK_TCK")


def send(found: Found, number: signal.Signals) -> bool:
    """Send a signal to exactly that process; False if it is gone. Raises PermissionError."""
    fd = _open_pid(found)
    if fd is None:
        return False
    try:
        signal.pidfd_send_signal(fd, number)
        if number is signal.SIGTERM:
            # Without this, a suspended process wouldn't handle it.
            signal.pidfd_send_signal(fd, signal.SIGCONT)
        return True
    except ProcessLookupError:
        return False
    finally:
        os.close(fd)


def wait_gone(all_found: list[Found], timeout_s: float) -> list[Found]:
    """Wait until they have ended; returns those that have not after `timeout_s`."""
    ends = time.monotonic() + timeout_s
    left = []
    for found in all_found:
        # A process looks dead as soon as its first thread is. The others may still have its ports.
        fd = _open_pid(found, _look_up_any)
        if fd is None:
            continue
        try:
            poll = select.poll()
            poll.register(fd, select.POLLIN)
            if not poll.poll(max(0, int((ends - time.monotonic()) * 1000))):
                left.append(found)
        finally:
            os.close(fd)
    return left


def end(all_found: list[Found], grace_s: float) -> list[Found]:
    """SIGTERM, and SIGKILL for what is left after `grace_s`; returns those that were killed."""
    for found in all_found:
        send(found, signal.SIGTERM)
    left = wait_gone(all_found, grace_s)
    for found in left:
        send(found, signal.SIGKILL)
    wait_gone(left, grace_s)
    return left


def _open_pid(found: Found, look: Callable[[int], Found | None] = look_up) -> int | None:
    fd = open_process(found.pid)
    if fd is None:
        return None
    # The pid may have been reused before the descriptor was opened.
    now = look(found.pid)
    if now is None or now.start_ticks != found.start_ticks:
        os.close(fd)
        return None
    return fd
