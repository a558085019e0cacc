"""Describe the benchmark machine, check that it is idle, and run one benchmark at a time."""

from __future__ import annotations

import contextlib
import fcntl
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parent.parent
# The machine is considered busy above this CPU utilization.
MAX_IDLE_LOAD = 0.05


def describe() -> str:
    """Return a description of the CPUs and the Python build."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = {line.partition(": ")[2] for line in lines if line.startswith("model name")}
    build, built = platform.python_build()
    origin = "system" if sys.base_prefix == "/usr" else sys.base_prefix
    python = f"{origin} Python {platform.python_version()} ({build}, {built})"
    return f"{os.cpu_count()} {', '.join(sorted(models)) or platform.machine()} cores and {python}"


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """Wait until no other benchmark is running, and warn if the machine is busy."""
    with open(Path(tempfile.gettempdir(), f"skep-bench-{os.getuid()}.lock"), "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("waiting for another benchmark to finish", file=sys.stderr)
            fcntl.flock(lock, fcntl.LOCK_EX)
        if (share := cpu_utilization()) > MAX_IDLE_LOAD:
            warning = (
                f"warning: other processes are using {share:.0%} of the CPU; results may be "
                "affected"
            )
            print(warning, file=sys.stderr)
        yield


def cpu_utilization(span_s: float = 1.0) -> float:
    """Return the machine's CPU utilization over `span_s`, from 0 to 1."""
    before, idle_before = _ticks()
    time.sleep(span_s)
    after, idle_after = _ticks()
    return 1 - (idle_after - idle_before) / max(1, after - before)


def memory_mb(pid: int | str) -> dict[str, float]:
    """Return the "Pss", "Pss_Anon", "Uss" and "Rss" of a process, in MB."""
    usage: dict[str, float] = {"Uss": 0.0}
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]:
        name, amount = line.split()[:2]
        megabytes = float(amount) / 1024
        if name in ("Pss:", "Pss_Anon:", "Rss:"):
            usage[name[:-1]] = megabytes
        if name in ("Private_Clean:", "Private_Dirty:"):
            usage["Uss"] += megabytes
    return usage


def checked_out(commit: str, directory: Path) -> Path:
    """Extract the files of a commit into a directory and return its path."""
    directory.mkdir(exist_ok=True)
    packed = subprocess.run(("git", "-C", ROOT, "archive", commit), capture_output=True, check=True)
    subprocess.run(("tar", "-x", "-C", directory), input=packed.stdout, check=True)
    return directory


def busy_s() -> float:
    """Return the busy seconds of all CPUs, including kernel work outside processes."""
    ticks, idle = _ticks()
    return (ticks - idle) / os.sysconf("SC_CLK_TCK")


def _ticks() -> tuple[int, int]:
    """Return the total and idle ticks of all CPUs."""
    ticks = [int(value) for value in Path("/proc/stat").read_text().split("\n")[0].split()[1:9]]
    return sum(ticks), ticks[3] + ticks[4]
