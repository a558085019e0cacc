"""Count failed connections while backends are added and removed. None should fail.

Three nodes run in network namespaces, each with a netproxy process that uses the kernel data plane.
The five tasks of a service are restarted one at a time (see `bench.net.underload`). One client is a
task that connects to the virtual IP. The other is outside the cluster and connects to a published
port. Both open new connections as fast as possible, 32 at a time.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

import msgspec

from bench.net.load import missing, process_group
from bench.net.manager import Plan, create_identities
from bench.net.underload import Outcome
from bench.net.updates import MANAGER, MANAGER_PORT, NODES, clean, run_manager
from bench.report import Effort, Row, at_most, failed, run, skipped
from skep.netproxy.kernel.vips.adapters import bpf_vips, nft_vips
from skep.netproxy.kernel.vips.adapters.modes import BPF, NFT
from tests.support.netns import lab, unavailable_reason

OUTSIDE = "n5"
CHANGES, QUICK_CHANGES = 1000, 20
TASKS = 5
PER_S = 5000.0
LIMIT_S = 900.0
# Extracts the error counts from wrk's output.
COUNTS = re.compile(r"(?:connect|read|write|timeout|responses:) (\d+)")


def main() -> None:
    """Run the benchmark and print its results."""
    run("changes", "count failed connections while backends are added and removed", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Measure virtual IPs and published ports in the BPF and nftables modes."""
    # The smoke test runs one mode: each starts six processes, and `bench.net` covers the
    # differences.
    for mode in effort.select((BPF, NFT), (BPF, NFT), (NFT,)):
        if (
            reason := unavailable_reason()
            or missing()
            or (bpf_vips if mode == BPF else nft_vips).unsupported_reason()
        ):
            yield skipped(mode, reason)
            continue
        try:
            outcomes = _measure(mode, effort.select(CHANGES, QUICK_CHANGES, 1))
        except RuntimeError as error:
            yield failed(mode, error)
            continue
        for outcome in outcomes:
            yield from _rows(mode, outcome)


def _measure(mode: str, changes: int) -> list[Outcome]:
    """Run all cases in one mode. Raises RuntimeError if the manager process fails."""
    with tempfile.TemporaryDirectory() as directory, lab(5) as testbed:
        nodes = tuple((f"{testbed.name}-{node}", testbed.address(node)) for node in NODES)
        plan = Plan(
            address=f"{testbed.address(MANAGER)}:{MANAGER_PORT}",
            nodes=nodes,
            identities=create_identities(directory, nodes),
            sockets=tuple(f"unix:{directory}/{node}.sock" for node in NODES),
            services=2,
            published=1,
            replicas=TASKS,
            changes=changes,
        )
        module = (
            *("bench.net.underload", msgspec.json.encode(plan).decode()),
            str(testbed.path(OUTSIDE)),
        )
        with process_group(Path(directory)) as started:
            try:
                output = run_manager(testbed, started, plan, mode, module, LIMIT_S)
            finally:
                started.close()
                clean(testbed, started, plan)
    return msgspec.json.decode(output, type=list[Outcome])


def _rows(mode: str, outcome: Outcome) -> Iterator[Row]:
    name = f"{outcome.case}, {mode}, {outcome.changes} changes"
    yield Row(f"{name}: connections", "", outcome.connections)
    per_s = Row(f"{name}: new connections", "1/s", outcome.per_s)
    if mode == BPF:
        per_s = replace(per_s, aim=f">= {PER_S:g}", is_ok=outcome.per_s >= PER_S)
    yield per_s
    failed = sum(map(int, COUNTS.findall(outcome.failed)))
    yield replace(at_most(f"{name}: failed connections", "", failed, 0), note=outcome.failed)


if __name__ == "__main__":
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    main()
