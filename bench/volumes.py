"""Compare shared volumes on three nodes with a local directory and with default GlusterFS.

The GlusterFS defaults are faster, but allow a node to read stale data that another node has
replaced. The nodes share this machine's disk and CPUs, so only the ratios are meaningful.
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
from tests.support.storing import StorageMachine, storage_cluster, unavailable_reason

MIB = 1 << 20
# Caches that GlusterFS enables by default and Skep disables.
CACHES = ("quick-read", "io-cache", "stat-prefetch", "read-ahead", "open-behind")
# Runs on a node. Takes an empty directory and a divisor for all counts, and prints the duration of
# each workload in seconds.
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
    "200 files of 4 KiB, 8 at a time": timed(write_together),
    "20 appends of 4 KiB, synced": timed(append_synced),
    "one file replaced 20 times": timed(replace_synced),
    "128 MiB, synced": timed(lambda: write("a", 128, bytes({MIB}), True)),
}}))
"""


def run_workloads(
    effort: Effort, directory: str, machine: StorageMachine | None = None
) -> dict[str, float]:
    """Return the median duration of each workload over several rounds, in seconds."""
    rounds, divisor = effort.select((3, 1), (1, 1), (1, 1000))
    command = (sys.executable, "-c", PROGRAM, directory, str(divisor))
    results = []
    for _ in range(rounds):
        if machine is None:
            text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        else:
            text = machine.execute(*command)
        results.append(json.loads(text))
    return {name: statistics.median(result[name] for result in results) for name in results[0]}


def set_options(machine: StorageMachine, *options: str) -> bool:
    """Set GlusterFS volume options and return whether it succeeded.

    GlusterFS rejects the change while Skep is querying another node.
    """
    with contextlib.suppress(AssertionError):
        command = f"{machine.root}/var/lib/skep-agent/storage/gluster"
        return "success" in machine.execute(command, "volume", "set", "skep", *options)
    return False


def memory_mib(machine: StorageMachine) -> float:
    """Return the resident memory of the GlusterFS processes on a node, in MiB."""
    total = 0
    for pid in machine.pids():
        status = Path(f"/proc/{pid}/status").read_text()
        if "gluster" in status.partition("\n")[0]:
            total += int(status.partition("VmRSS:")[2].split()[0])
    return total / 1024


def main() -> None:
    """Run the benchmark and print its results."""
    run("volumes", "compare shared volumes with a local directory and default GlusterFS", measure)


def measure(effort: Effort) -> Iterator[Row]:
    """Run the workloads in a local directory, a shared volume, and a default GlusterFS mount."""
    if reason := unavailable_reason():
        yield skipped("shared volumes", reason)
        return
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        local = run_workloads(effort, str(directory / "local"))
        with storage_cluster(directory, effort.select(3, 3, 1)) as machines:
            first, last = machines[0], machines[-1]
            volumes = last.execute("sh", "-c", "echo /run/skep-shared/*/").strip()
            ours = run_workloads(effort, f"{volumes}/bench", last)
            memory = max(memory_mib(machine) for machine in machines)
            caches = (word for cache in CACHES for word in (f"performance.{cache}", "on"))
            eventually(
                partial(set_options, first, *caches), 60.0, "default GlusterFS settings applied"
            )
            last.execute("mkdir", "/run/defaults")
            # This client is not sandboxed, so it needs the keys in GlusterFS's default locations.
            keys = f"{last.root}/var/lib/skep-agent/storage/keys"
            last.execute("sh", "-ec", f"cp {keys}/* /etc/ssl; cp {keys}/* /usr/lib/ssl")
            last.execute("touch", "/var/lib/glusterd/secure-access")
            server = f"--volfile-server={first.address}"
            last.execute("glusterfs", server, "--volfile-id=/skep", "/run/defaults")
            defaults = run_workloads(effort, "/run/defaults/bench", last)
    for workload, took_s in ours.items():
        yield Row(workload, "s", took_s, "local", local[workload])
        yield Row(workload, "s", took_s, "GlusterFS", defaults[workload])
    yield Row("GlusterFS memory per node, max", "MiB", memory)


if __name__ == "__main__":
    main()
