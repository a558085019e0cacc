"""Measure how long endpoint changes take to reach all nodes, and how long attaching a task takes.

Three nodes run in network namespaces, each with one task and a netproxy process that uses the
kernel data plane. See `bench.net.manager` for how a change is timed. Each service has one task per
node (or a single task, with 10,000 services), and 20 services publish a port. The first changes of
a series are discarded because they include one-time work.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from bench.net.figures import percentile_rows
from bench.net.load import ProcessGroup, process_group
from bench.net.manager import Plan, Result, Series, create_identities
from bench.report import Effort, Row, failed, skipped
from skep.netproxy.kernel.vips.adapters import bpf_vips, nft_vips
from skep.netproxy.kernel.vips.adapters.modes import BPF, NFT
from tests.support.netns import Lab, lab, unavailable_reason

NODES = ("n1", "n2", "n3")
MANAGER, MANAGER_PORT = "n4", 7777
SERVICES, BIG = 1000, 1000
P99_MS, BIG_MS, ATTACH_MS = 100.0, 50.0, 10.0
OTHER_SIZES = ((BPF, 100), (NFT, 100), (BPF, 10_000))
LIMIT_S = 90.0


def measure(effort: Effort, mode: str) -> Iterable[Row]:
    """Measure 1,000 services with one virtual IP implementation."""
    if effort is Effort.ONCE and mode == NFT:
        return  # Covered by `bench.changes`.
    yield from _measure(mode, effort.select(SERVICES, SERVICES, 20), effort)


def measure_growth(effort: Effort) -> Iterable[Row]:
    """Measure 100 and 10,000 services."""
    for mode, services in effort.select(OTHER_SIZES, (), ()):
        yield from _measure(mode, services, effort)


def _measure(mode: str, services: int, effort: Effort) -> Iterator[Row]:
    if (
        reason := unavailable_reason()
        or (bpf_vips if mode == BPF else nft_vips).unsupported_reason()
    ):
        yield skipped(f"updates, {mode}", reason)
        return
    is_main = services == SERVICES or effort is Effort.ONCE
    name = f"{mode}, {services} services"
    few = effort is not Effort.FULL or services > SERVICES
    with tempfile.TemporaryDirectory() as directory, lab(4) as testbed:
        nodes = tuple((f"{testbed.name}-{node}", testbed.address(node)) for node in NODES)
        plan = Plan(
            address=f"{testbed.address(MANAGER)}:{MANAGER_PORT}",
            nodes=nodes,
            identities=create_identities(directory, nodes),
            sockets=tuple(f"unix:{directory}/{node}.sock" for node in NODES),
            services=services,
            # Only the number of services matters here, and one node could not run that many tasks.
            replicas=1 if services > SERVICES else 3,
            marks=(directory, testbed.name),
            changes=effort.select(20 if few else 200 if is_main else 100, 20, 1),
            big=effort.select(BIG, BIG, 20) if is_main else 0,
            big_changes=effort.select(50, 10, 1),
            series_s=4.0 if few else 9.0,
            attaches=effort.select(50, 10, 1) if is_main and mode == BPF else 0,
        )
        with process_group(Path(directory)) as started:
            try:
                result = _run(testbed, started, plan, mode)
            except RuntimeError as error:
                yield failed(f"updates, {name}", error)
                return
            finally:
                started.close()
                clean(testbed, started, plan)
    yield from _rows(name, result, is_main)


def _rows(name: str, result: Result, is_main: bool) -> Iterator[Row]:
    problems = "; ".join(result.problems[:3])
    yield Row(f"initial sync of three nodes, {name}", "s", result.initial_sync_s, note=problems)
    limit = P99_MS if is_main else None
    label = f"change applied on all nodes, {name}"
    yield from series_rows(f"{label}, VIP", result.internal, 0.99, limit)
    yield from series_rows(f"{label}, VIP and port", result.published, 0.99, limit)
    label = f"change to a service with {BIG} backends, {name}"
    yield from series_rows(label, result.big, 0.9, BIG_MS)
    yield from series_rows("attach a task to 2 networks", result.attach, 0.9, ATTACH_MS)


def series_rows(label: str, series: Series, share: float, limit_ms: float | None) -> Iterator[Row]:
    """Yield the latency and CPU rows of a series, or nothing if it is empty."""
    if series.times_s:
        yield from percentile_rows(label, series.times_s, share, limit_ms)
        yield Row(f"{label}, CPU per node", "ms", 1000 * series.cpu_s)


def _run(testbed: Lab, started: ProcessGroup, plan: Plan, mode: str) -> Result:
    """Run the plan. Raises RuntimeError if the manager process fails."""
    text = msgspec.json.encode(plan).decode()
    output = run_manager(testbed, started, plan, mode, ("bench.net.manager", text), LIMIT_S)
    return msgspec.json.decode(output, type=Result)


def run_manager(  # noqa: PLR0913 - the testbed and the module to run on it
    testbed: Lab,
    started: ProcessGroup,
    plan: Plan,
    mode: str,
    module: Sequence[str],
    limit_s: float,
) -> str:
    """Start netproxy on each node, run `module` as the manager, and return its last output line.

    Raises:
        RuntimeError: The manager process failed or timed out.
    """
    for node in range(len(NODES)):
        _start(testbed, started, plan, mode, node)
    manager = started.start_module(testbed.path(MANAGER), "manager", *module)
    try:
        status = manager.wait(limit_s)
    except subprocess.TimeoutExpired:
        status = -1
    output = started.output("manager")
    if status != 0:
        last = (
            line
            for text in (output, *map(started.output, NODES))
            for line in text.splitlines()[-1:]
        )
        raise RuntimeError(f"manager exited with status {status}: {' | '.join(last)}")
    return output.splitlines()[-1]


def _start(testbed: Lab, started: ProcessGroup, plan: Plan, mode: str, node: int) -> None:
    args = (*_netproxy_args(started, plan, node), "--vip", mode, "--ports", mode)
    started.start_module(testbed.path(NODES[node]), NODES[node], *args)


def _netproxy_args(started: ProcessGroup, plan: Plan, node: int) -> tuple[str, ...]:
    node_id, address = plan.nodes[node]
    return (
        *("skep.netproxy.main", "--plane", "kernel"),
        *("--name", node_id, "--node-id", node_id, "--cluster-id", "bench"),
        *("--address", address),
        *("--identity", f"{plan.identities}/worker-{node_id}", "--managers", plan.address),
        *("--attach", plan.sockets[node]),
        *("--state-dir", str(started.folder / NODES[node])),
    )


def clean(testbed: Lab, started: ProcessGroup, plan: Plan) -> None:
    """Remove the state that netproxy left on each node, as an operator would."""
    for node, name in enumerate(NODES):
        args = (*_netproxy_args(started, plan, node), "--clean")
        started.start_module(testbed.path(name), f"{name}-clean", *args).wait(LIMIT_S)
