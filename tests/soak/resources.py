"""Measures a drained node, which must use no more resources at the end than at the start."""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from skep.domain.address import CONTROL_PORT
from tests.support.booted import CGROUPS
from tests.support.machines import MODULES
from tests.support.servers import DockerMachine

Usage = Counter[str]
"""Amounts by the name of the resource."""

DAEMONS = {**MODULES, "DNS": "skep.netproxy.dns.main"}
# Thread pools, connections to other nodes and the allocator's arenas grow on demand, to a limit.
ALLOWANCES = {"memory (KiB)": 10 * 1024, "descriptors": 10, "threads": 8}
# gRPC closes the idle connections of a lost node only after 10 to 20 minutes.
API_CONNECTIONS_ALLOWANCE = 20
# The Raft log and the change history fill with each commit; see docs/contributing/benchmarks.md.
# On 2026-12-31, a manager grew by 8 KiB per entry over 2,300 entries.
MANAGER_KIB_PER_ENTRY = 8
# After volume moves, an agent's malloc heap rises and falls by this much, with the same objects.
AGENT_HEAP_KIB = 18 * 1024


def measure(node: DockerMachine) -> Usage:
    """Return what a node's daemons use, and the kernel objects and files that tasks need."""
    usage = measure_daemons(node)
    usage["API connections"] = len(list_connections(node, f"sport = {CONTROL_PORT}"))
    usage["manager descriptors"] -= usage["API connections"]
    mounts = [line.split() for line in node.path("/proc/1/mounts").read_text().splitlines()]
    # The machine also sees the mounts that other tests had under /tmp when it booted.
    usage["mounts"] = sum(fields[1].startswith(("/run/", "/var/lib/")) for fields in mounts)
    namespaces = [fields[1] for fields in mounts if fields[2] == "nsfs" and "/run/" in fields[1]]
    for namespace in ("/proc/1/ns/net", *namespaces):
        links = node.run("nsenter", f"--net={namespace}", "ip", "-oneline", "link")
        assert links.returncode == 0, links.stdout.decode()
        usage["interfaces"] += len(links.stdout.splitlines())
    usage["files in /run/skep"] = sum(1 for _ in node.path("/run/skep").rglob("*"))
    (node_id,) = node.node_ids
    trees = (tree / "skep" / node_id for tree in (CGROUPS, *CGROUPS.iterdir()))
    usage["cgroups"] = sum(1 for tree in trees for _ in os.walk(tree))
    return usage


def measure_daemons(node: DockerMachine) -> Usage:
    """Return the memory, descriptors and threads of each daemon.

    Memory is the anonymous RSS, which does not depend on other processes or the page cache.
    """
    usage: Usage = Counter()
    for name, process in _list_daemons(node):
        status = dict(re.findall(r"(\w+):\s+(\d+)", (process / "status").read_text()))
        usage[f"{name} memory (KiB)"] = int(status["RssAnon"])
        usage[f"{name} descriptors"] = len(os.listdir(process / "fd"))
        usage[f"{name} threads"] = int(status["Threads"])
    return usage


def list_connections(node: DockerMachine, expression: str) -> list[str]:
    """Return the established TCP connections that match a filter of `ss`."""
    result = node.run("ss", "-Htn", "state", "established", expression)
    assert result.returncode == 0, result.stdout.decode()
    return result.stdout.decode().splitlines()


def list_pids(node: DockerMachine) -> dict[str, str]:
    """Return the process ID of each daemon."""
    return {name: process.name for name, process in _list_daemons(node)}


def _list_daemons(node: DockerMachine) -> Iterator[tuple[str, Path]]:
    # A child has its parent's command line until it calls exec, but does not lead a session.
    for process in node.path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            arguments = (process / "cmdline").read_text().split("\0")
            session = (process / "stat").read_text().rpartition(")")[2].split()[3]
            if session == process.name:
                yield from ((name, process) for name in DAEMONS if DAEMONS[name] in arguments)


def find_leaks(first: Usage, last: Usage, log_entries: int) -> list[str]:
    """Describe each resource that has grown too much, while the Raft log had up to this size."""
    leaks = []
    for name in sorted(first.keys() | last.keys()):
        limit = first[name] + ALLOWANCES.get(name.partition(" ")[2], 0)
        if name == "manager memory (KiB)":
            limit += MANAGER_KIB_PER_ENTRY * log_entries
        elif name == "agent memory (KiB)":
            limit += AGENT_HEAP_KIB
        elif name == "API connections":
            limit += API_CONNECTIONS_ALLOWANCE
        if last[name] > limit:
            leaks.append(f"{name} grew from {first[name]} to {last[name]}; the limit is {limit}")
    return leaks


def format_table(first: Mapping[str, Usage], last: Mapping[str, Usage]) -> str:
    """Return the first and last values of each resource, with a column for each node."""
    lines = [f"{'':24}" + "".join(f"{node:>20}" for node in first)]
    for name in sorted({name for usage in last.values() for name in usage}):
        cells = (f"{first[node][name]} -> {last[node][name]}" for node in first)
        lines.append(f"{name:24}" + "".join(f"{cell:>20}" for cell in cells))
    return "\n".join(lines)
