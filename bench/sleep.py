"""Measure waking from zero, with real processes and the real router.

The time runs from the server's listen(2) call until the waiting client has the whole response.
Trials rotate through host name, published port and service name. The flood sends one request per
connection to a server with an accept queue of five. Descriptors and memory are those of the
netproxy that holds the connections, compared between the middle and the last cycle.
"""

from __future__ import annotations

import itertools
import os
import statistics
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from bench.report import Effort, Row, at_most, run, skipped
from tests.support.netcluster import unavailable_reason
from tests.support.sleepers import ENTRIES, Sleepers, sleepers

LIMIT_S = 0.3


def time_wakes(site: Sleepers, rounds: int, *, has_check: bool) -> Row:
    """Wake one service at a time. Their start delays differ, to vary the phase of the checks."""
    specs = [site.spec("web", delay_s=1 + n / 27, has_check=has_check, idle_s=1) for n in range(3)]
    site.start_asleep(*specs)
    times = []
    for spec, entry in list(zip(specs, ENTRIES, strict=True)) * rounds:
        site.wait_asleep(spec)
        listened_at = site.post(spec, entry)["listened_at"]
        times.append(time.monotonic() - listened_at)
    site.net.clean_up()
    metric = f"first response, {'with' if has_check else 'no'} health check"
    row = at_most(metric, "s", statistics.median(times), LIMIT_S)
    return replace(row, note=f"median of {len(times)}, maximum {max(times):.2f}")


def flood(site: Sleepers, count: int, cycles: int) -> Iterator[Row]:
    """Wake one service repeatedly with `count` concurrent connections."""
    spec = site.spec("flooded", delay_s=3.0, idle_s=1)
    site.start_asleep(spec)
    processes = site.net.cluster.processes()
    (pid,) = (row["pid"] for row in processes if row["kind"] == "netproxy" and "w1" in row["name"])
    failures, descriptors, memory_mib = 0, [], []
    for entry in itertools.islice(itertools.cycle(ENTRIES), cycles):
        failures += count - site.flood(spec, entry, count)
        site.wait_asleep(spec)
        descriptors.append(len(os.listdir(f"/proc/{pid}/fd")))
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        memory_mib.append(pages * os.sysconf("SC_PAGE_SIZE") / 2**20)
    middle = (cycles - 1) // 2
    yield at_most(f"failures in {cycles} x {count} held connections", "", failures, 0)
    yield at_most("growth of descriptors", "", descriptors[-1] - descriptors[middle], 5)
    row = at_most("growth of memory", "MiB", memory_mib[-1] - memory_mib[middle], 5)
    yield replace(row, note=f"after each cycle: {', '.join(f'{mib:.0f}' for mib in memory_mib)}")


def measure(effort: Effort) -> Iterator[Row]:
    """Measure each data plane on a cluster of its own."""
    for plane in effort.select(("relay", "kernel"), ("kernel",), ("relay",)):
        if reason := unavailable_reason(plane):
            yield skipped(plane, reason)
            continue
        with tempfile.TemporaryDirectory() as home, sleepers(plane, Path(home)) as site:
            # CI has time for only one wake.
            checks = effort.select((False, True), (False, True), ())
            rows = [time_wakes(site, effort.select(5, 2, 1), has_check=check) for check in checks]
            rows += flood(site, *effort.select((1000, 6), (1000, 3), (50, 1)))
            yield from (replace(row, metric=f"{plane}: {row.metric}") for row in rows)


def main() -> None:
    """Run the benchmark."""
    run("sleep", __doc__, measure)


if __name__ == "__main__":
    main()
