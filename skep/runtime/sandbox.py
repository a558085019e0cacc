"""Limits on the CPU time and memory that a function can spend on untrusted input.

Work that needs the process's state runs in-process, under a timer that interrupts it. Everything
else can run in a child process, which this module also implements (`python -m`).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import signal
import sys
import time
from collections.abc import Callable
from typing import Any, TypeVar, cast

import msgspec

from skep.errors import BudgetExceeded, CallError, Code
from skep.runtime.confinement.resources import limit_resources

T = TypeVar("T")

# The largest allowed stack file needs less than half of each limit.
CPU_LIMIT_S = 5
MEMORY_LIMIT_BYTES = 384 * 1024**2
# The parent decodes the result in its event loop.
RESULT_LIMIT_BYTES = 8 * 1024**2
# The child has a lower priority, so a busy machine may give it only a fraction of a CPU.
DEADLINE_S = 30.0
NICENESS = 10
# A function is guaranteed this fraction of its time limit as CPU time, so that cheap work does not
# fail on a busy or suspended machine.
GUARANTEED_SHARE = 0.4
# The timer repeats, because it may fire early, or in a finalizer, which ignores exceptions.
_RECHECK_S = 0.01
_OUT_OF_MEMORY, _RESULT_TOO_LARGE = 71, 72
_REASONS = {
    _OUT_OF_MEMORY: f"needs more than {MEMORY_LIMIT_BYTES >> 20} MiB of memory",
    _RESULT_TOO_LARGE: f"expands to more than {RESULT_LIMIT_BYTES >> 20} MiB",
}


class _Interrupted(BaseException):
    """Interrupts a function that has exceeded its time limit.

    It does not derive from Exception, so that the interrupted code cannot catch it by accident.
    """


class ProcessSandbox:
    """The production `skep.runtime.env.Sandbox`. It must be used from the main thread."""

    def __init__(self, child_cpu_s: int = CPU_LIMIT_S, child_niceness: int = NICENESS) -> None:
        self._child_cpu_s = child_cpu_s
        self._child_niceness = child_niceness
        # Deadlines in monotonic time and in the thread's CPU time.
        self._deadlines: tuple[float, float] | None = None
        # Small servers do not have enough memory for several child processes.
        self._child = asyncio.Lock()
        signal.signal(signal.SIGVTALRM, self._interrupt)
        signal.siginterrupt(signal.SIGVTALRM, False)

    def run_limited(self, limit_s: float, function: Callable[[], T]) -> T:
        """Call a function in this process, and interrupt it after `limit_s` seconds."""
        assert self._deadlines is None, "time limits cannot be nested"
        cpu_s = limit_s * GUARANTEED_SHARE
        # Not a context manager: the interrupt could escape from its `__exit__`.
        try:
            try:
                self._deadlines = time.monotonic() + limit_s, time.thread_time() + cpu_s
                signal.setitimer(signal.ITIMER_VIRTUAL, cpu_s, _RECHECK_S)
                return function()
            finally:
                self._stop_timer()
        except _Interrupted:
            # The interrupt may have come from within the `finally` block.
            self._stop_timer()
            raise BudgetExceeded(f"takes longer than {limit_s:g} s") from None

    def _stop_timer(self) -> None:
        self._deadlines = None
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)

    def _interrupt(self, number: int, frame: object) -> None:
        if self._deadlines is None:
            return
        deadline, cpu_deadline = self._deadlines
        # The timer also counts the CPU time of the process's other threads.
        if time.monotonic() >= deadline and time.thread_time() >= cpu_deadline:
            raise _Interrupted

    async def run_isolated(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function in a child process with limited CPU time and memory."""
        async with self._child:
            output, exit_code = await _run_child(
                pickle.dumps((function, arguments)), self._child_cpu_s, self._child_niceness
            )
        if exit_code == -signal.SIGXCPU:
            raise BudgetExceeded(f"needs more than {self._child_cpu_s} s of CPU time")
        if exit_code != 0:
            raise BudgetExceeded(_REASONS.get(exit_code, f"failed with exit code {exit_code}"))
        result, error = pickle.loads(output)
        if error is not None:
            raise error
        return cast("T", result)


async def _run_child(job: bytes, cpu_limit_s: int, niceness: int) -> tuple[bytes, int]:
    """Run the child process and return its output and exit code.

    If the deadline expires or the caller is canceled, the child is killed and reaped first.
    """
    child = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", __name__, str(cpu_limit_s), str(niceness)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            output, _ = await child.communicate(job)
            return output, await child.wait()
    except TimeoutError:
        # The child has not used up its CPU time, so its input is not to blame.
        message = f"the manager is too busy to process this request within {DEADLINE_S:g} s"
        raise CallError(Code.RESOURCE_EXHAUSTED, f"{message}; try again later") from None
    finally:
        if child.returncode is None:
            # `child.kill` could reap the process without asyncio's knowledge.
            with contextlib.suppress(ProcessLookupError):
                os.kill(child.pid, signal.SIGKILL)
            # `wait` would hang if the pipe is full of unread output.
            await child.communicate()


def _serve_job(cpu_limit_s: int, niceness: int) -> int:
    """Run the job from stdin, write its result or exception to stdout, and return the exit code."""
    limit_resources(cpu_limit_s, MEMORY_LIMIT_BYTES, niceness)
    function, arguments = pickle.load(sys.stdin.buffer)
    outcome: tuple[Any, Exception | None]
    try:
        outcome = function(*arguments), None
        # A pickle stores a repeated object once, which would hide the real size.
        size = len(msgspec.msgpack.encode(outcome[0]))
    except MemoryError:
        return _OUT_OF_MEMORY
    except Exception as error:
        outcome, size = (None, error), 0
    output = pickle.dumps(outcome)
    if max(size, len(output)) > RESULT_LIMIT_BYTES:
        return _RESULT_TOO_LARGE
    sys.stdout.buffer.write(output)
    return 0


if __name__ == "__main__":
    sys.exit(_serve_job(*map(int, sys.argv[1:])))
