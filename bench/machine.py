"""The machine that figures depend on: what it is, if it is quiet, and one benchmark at a time."""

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
# A machine that uses more of its processors than this isn't quiet.
QUIET_SHARE = 0.05


def described() -> str:
    """The processors and the Python, in words."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = {line.partition(": ")[2] for line in lines if line.startswith("model name")}
    build, built = platform.python_build()
    whose = "the system's" if sys.base_prefix == "/usr" else f"{sys.base_prefix}'s"
    python = f"{whose} Python {platform.python_version()} ({build}, {built})"
    return f"{os.cpu_count()} cores of {', '.join(sorted(models)) or platform.machine()}, {python}"


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """Wait until no other benchmark measures on this machine, and say so if it isn't quiet."""
    with open(Path(tempfile.gettempdir(), f"skep-bench-{os.getuid()}.lock"), "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("another benchmark measures; waiting for it", file=sys.stderr)
            fcntl.flock(lock, fcntl.LOCK_EX)
        if (share := busy_share()) > QUIET_SHARE:
            words = f"other programs use {share:.0%} of the processors: figures may be worse"
            print(words, file=sys.stderr)
        yield


def busy_share(span_s: float = 1.0) -> float:
    """How much of all processor time is used, from 0 to 1."""
    before, idle_before = _ticks()
    time.sleep(span_s)
    after, idle_after = _ticks()
    return 1 - (idle_after - idle_before) / max(1, after - before)


def memory_mb(pid: int | str) -> dict[str, float]:
    """The "Pss", "Uss" and "Rss" of a process."""
    found: dict[str, float] = {"Uss": 0.0}
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]:
        name, amount = line.split()[:2]
        kilobytes = float(amount) / 1024
        if name in ("Pss:", "Rss:"):
            found[name[:-1]] = kilobytes
        if name in ("Private_Clean:", "Private_Dirty:"):
            found["Uss"] += kilobytes
    return found


def checked_out(commit: str, folder: Path) -> Path:
    """A new folder with the files of a commit."""
    folder.mkdir(exist_ok=True)
    packed = subprocess.run(("git", "-C", ROOT, "archive", commit), capture_output=True, check=True)
    subprocess.run(("tar", "-x", "-C", folder), input=packed.stdout, check=True)
    return folder


def busy_s() -> float:
    """The seconds for which all processors have worked, also in the kernel for no process."""
    ticks, idle = _ticks()
    return (ticks - idle) / os.sysconf("SC_CLK_TCK")


def _ticks() -> tuple[int, int]:
    """The ticks of all processors, and those of them without work."""
    ticks = [int(each) for each in Path("/proc/stat").read_text().split("\n")[0].split()[1:9]]
    return sum(ticks), ticks[3] + ticks[4]
