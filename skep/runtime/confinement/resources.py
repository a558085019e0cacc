"""Keeps a child process that works on untrusted input from slowing down its daemon."""

from __future__ import annotations

import contextlib
import os
import resource


def limit_resources(cpu_s: int, memory_bytes: int, niceness: int) -> None:
    """Limit this process and lower its priority. It gets SIGXCPU when its CPU time is used up."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_s, cpu_s + 1))
    resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, memory_bytes))
    os.nice(niceness)
    with contextlib.suppress(OSError):
        # With autogroups, a nice value counts only within its session; see sched(7).
        os.setsid()
        _write("/proc/self/autogroup", niceness)
    with contextlib.suppress(OSError):
        # Otherwise the child would inherit the manager's protection from the OOM killer.
        _write("/proc/self/oom_score_adj", 1000)


def _write(path: str, value: int) -> None:
    with open(path, "w") as file:
        file.write(str(value))
