"""Suspends a process synchronously, so that none of its threads is running on return."""

import os
import signal
import time
from pathlib import Path

DEADLINE_S = 30.0


def suspend(pid: int) -> None:
    """Suspend a process and wait until all of its threads have stopped.

    `kill` returns earlier. Threads on other CPUs keep running until the kernel interrupts them,
    which is long enough to respond to a request.
    """
    os.kill(pid, signal.SIGSTOP)
    deadline = time.monotonic() + DEADLINE_S
    while not is_suspended(pid):
        assert time.monotonic() < deadline, f"timed out waiting for process {pid} to stop"
        time.sleep(0.001)


def is_suspended(pid: int) -> bool:
    """Return whether all threads of a process have stopped or exited."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return all(_state(thread) in "TtZX" for thread in threads)


def _state(thread: Path) -> str:
    try:
        text = (thread / "stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return "X"
    # The state follows the command name, which is in parentheses and may contain more of them.
    return text.rpartition(")")[2].split()[0]
