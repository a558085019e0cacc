"""Measures how long a user waits for a command, with and without a request to a cluster.

Seconds are the p90 of the trials, with the median beside them; the command is started as a shell
starts it. Ratios compare medians with the bare interpreter's in the same run, so that they depend
little on the machine.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from bench.report import Effort, Row, against, run, seconds
from tests.support.local_cluster import local_cluster

TRIALS = 20
SKEP = str(Path(sys.executable).with_name("skep"))
PYTHON = (sys.executable, "-c", "pass")
ALONE_LIMIT = 3.0
# Importing asyncio, gRPC and msgspec alone takes longer.
CALL_LIMIT = 7.0
READING = (
    ("service", "ls"),
    ("service", "ps", "web"),
    ("service", "inspect", "web"),
    ("node", "ls"),
    ("__complete", "--", "service", "logs", ""),
)


def main() -> None:
    """Measure and print."""
    run("cli", "start-up of the skep command", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Without a cluster, then with one."""
    trials = effort.of(TRIALS, 5, 1)
    times = _times(PYTHON, os.environ, trials)
    yield from seconds("bare interpreter", times, None)
    bare = ("python", statistics.median(times))
    for word in ("version", "--help"):
        times = _times((SKEP, word), os.environ, trials)
        yield from seconds(f"skep {word}", times, 0.25)
        yield against(f"skep {word}, ratio", "s", statistics.median(times), bare, ALONE_LIMIT)
    with tempfile.TemporaryDirectory() as home, local_cluster(Path(home), *effort.cluster_flags()):
        environ = {**os.environ, "SKEP_HOME": home, "XDG_CACHE_HOME": home}
        for words in READING:
            times = _times((SKEP, *words), environ, trials)
            name = f"skep {' '.join(words)}"
            yield from seconds(name, times, 0.4)
            yield against(f"{name}, ratio", "s", statistics.median(times), bare, CALL_LIMIT)


def _times(words: Sequence[str], environ: Mapping[str, str], trials: int) -> list[float]:
    """Seconds of each run; several come after one that fills the caches."""
    times = []
    for _ in range(trials + (trials > 1)):
        began = time.perf_counter()
        subprocess.run(words, env=environ, capture_output=True, check=True)
        times.append(time.perf_counter() - began)
    return times[-trials:]


if __name__ == "__main__":
    main()
