"""Measures shared volumes on three nodes of this machine: beside a local folder, and beside
GlusterFS with its own settings, which are faster but let a node read what another one has replaced.

The nodes share one disk and these processors, so that only the ratios count.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from bench.report import Effort, Row, run, skipped
from tests.support.local_cluster import eventually
from tests.support.storing import StoringMachine, storing_cluster, why_not

MIB = 1 << 20
# What Skep turns off, and GlusterFS has on.
CACHES = ("quick-read", "io-cache", "stat-prefetch", "read-ahead", "open-behind")
# Executed on a node, in an empty folder, with a divisor of all counts. Prints the seconds of each
# measurement.
PROGRAM = f"""
import json, os, sys, time
from concurrent.futures import ThreadPoolExecutor
os.makedirs(sys.argv[1], exist_ok=True)
os.chdir(sys.argv[1])

def times(count):
    return range(0, count, int(sys.argv[2]))

def write(name, count, data, is_synced):
    with open(name, "wb") as file:
        for _ in times(count):
            file.write(data)
        if is_synced:
            file.flush()
            os.fsync(file.fileno())

def append_synced():
    with open("a", "wb") as file:
        for _ in times(20):
            file.write(bytes(4096))
            file.flush()
            os.fsync(file.fileno())

def replace_synced():
    for _ in times(20):
        write("a", 1, bytes(4096), True)

def write_together():
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: write(str(n), 1, bytes(4096), False), times(200)))

def timed(work):
    for name in os.listdir():
        os.unlink(name)
    begin = time.perf_counter()
    work()
    return time.perf_counter() - begin

print(json.dumps({{
    "200 files of 4 KiB": timed(lambda: [write(str(n), 1, bytes(4096), False) for n in times(200)]),
    "the same, 8 at a time": timed(write_together),
    "20 times 4 KiB, synced": timed(append_synced),
    "a file replaced 20 times": timed(replace_synced),
    "128 MiB, synced": timed(lambda: write("a", 128, bytes({MIB}), True)),
}}))
"""


def measured(
    effort: Effort, folder: str, machine: StoringMachine | None = None
) -> dict[str, float]:
    """The medians of several rounds, in seconds."""
    rounds, divisor = effort.of((3, 1), (1, 1), (1, 1000))
    command = (sys.executable, "-c", PROGRAM, folder, str(divisor))
    found = []
    for _ in range(rounds):
        if machine is None:
            text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        else:
            text = machine.execute(*command)
        found.append(json.loads(text))
    return {name: statistics.median(each[name] for each in found) for name in found[0]}


def set_options(machine: StoringMachine, *options: str) -> bool:
    """Whether GlusterFS has taken these options: it refuses them while Skep asks another node."""
    with contextlib.suppress(AssertionError):
        command = f"{machine.root}/var/lib/skep-agent/storage/gluster"
        return "success" in machine.execute(command, "volume", "set", "skep", *options)
    return False


def memory_mib(machine: StoringMachine) -> float:
    """The memory of GlusterFS' processes on a node."""
    total = 0
    for pid in machine.pids():
        status = Path(f"/proc/{pid}/status").read_text()
        if "gluster" in status.partition("\n")[0]:
            total += int(status.partition("VmRSS:")[2].split()[0])
    return total / 1024


def main() -> None:
    """Measure and print."""
    run("volumes", "shared volumes, beside a local folder and GlusterFS", measure)


def measure(effort: Effort) -> Iterator[Row]:
    """The same work in a local folder, a shared volume, and one with GlusterFS' own settings."""
    if reason := why_not():
        yield skipped("shared volumes", reason)
        return
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        local = measured(effort, str(folder / "local"))
        with storing_cluster(folder, effort.of(3, 3, 1)) as machines:
            first, last = machines[0], machines[-1]
            volumes = last.execute("sh", "-c", "echo /run/skep-shared/*/").strip()
            ours = measured(effort, f"{volumes}/bench", last)
            memory = max(memory_mib(machine) for machine in machines)
            caches = (word for cache in CACHES for word in (f"performance.{cache}", "on"))
            eventually(partial(set_options, first, *caches), 60.0, "GlusterFS has its own settings")
            last.execute("mkdir", "/run/defaults")
            # This client is not confined, and needs the keys where GlusterFS looks for them.
            keys = f"{last.root}/var/lib/skep-agent/storage/keys"
            last.execute("sh", "-ec", f"cp {keys}/* /etc/ssl; cp {keys}/* /usr/lib/ssl")
            last.execute("touch", "/var/lib/glusterd/secure-access")
            server = f"--volfile-server={first.address}"
            last.execute("glusterfs", server, "--volfile-id=/skep", "/run/defaults")
            defaults = measured(effort, "/run/defaults/bench", last)
    for what, took_s in ours.items():
        yield Row(what, "s", took_s, "local", local[what])
        yield Row(what, "s", took_s, "GlusterFS", defaults[what])
    yield Row("memory of GlusterFS on a node, most", "MiB", memory)


if __name__ == "__main__":
    main()
