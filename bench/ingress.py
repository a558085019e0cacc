"""Compare the ingress router with standalone Traefik for host-based routing.

The standalone Traefik uses its default settings and reads the task addresses from a file. Both run
on one node and are loaded alternately, with a service of three tasks on three nodes. The router
then runs at full load for `--seconds` and is compared again, because a node slows down when it runs
out of local ports, memory or file descriptors. Finally, the service is updated and scaled, and a
node is drained.

Requires `wrk` and micromamba. The kernel data plane also requires root.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from pathlib import Path

from bench.net.figures import BadOutput, parse_wrk
from bench.net.load import retry_longer, wrk_for
from bench.report import Effort, Row, at_most, paired, run, skipped, with_min_ratio
from skep.domain.base import SECOND_NS, pairs
from skep.domain.base import replace as changed
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.nodes import Availability
from skep.domain.spec.service import (
    HealthCheck,
    HttpRoute,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.netcluster import unavailable_reason
from tests.support.traefik import install_traefik

PLANES = ("relay", "kernel")
HOST, TARGET = "shop.example.org", 8080
HTTP_PORT, HTTPS_PORT, PEER_PORT = 8180, 8543, 8181
REPLICAS = 3
# Number of rounds, seconds per round, and seconds of sustained load.
FULL, QUICK, ONCE = (15, 3, 600), (5, 2, 10), (1, 0.02, 0.02)
READY_S = 60.0
MIN_RATIO = 0.9
# A minimal server, so that Python is not the bottleneck. It uses a tenth of Traefik's CPU time.
SERVER = """
import asyncio, sys, uvloop
ANSWER = b"HTTP/1.1 200 OK\\r\\nContent-Length: 2\\r\\n\\r\\nok"
class Web(asyncio.Protocol):
    def connection_made(self, transport): self.transport = transport
    def data_received(self, data):
        if data.endswith(b"\\r\\n\\r\\n"): self.transport.write(ANSWER)
async def main():
    host, _, port = sys.argv[1].rpartition(":")
    server = await asyncio.get_running_loop().create_server(Web, host, int(port), backlog=1024)
    await server.serve_forever()
uvloop.run(main())
"""
PROBE = (
    "import socket, sys; h, _, p = sys.argv[1].rpartition(':'); socket.create_connection((h, p))"
)


@dataclass(frozen=True)
class Router:
    """A router under test: its process and its listen address."""

    pid: int
    address: str

    def run_load(self, seconds: float) -> tuple[float, str]:
        """Run wrk and return the requests per second and any errors. Raises BadOutput."""
        request = ("-H", f"Host: {HOST}", f"http://{self.address}/")

        def attempt(span_s: float) -> tuple[float, float, str]:
            return parse_wrk(self.run_in_netns(*wrk_for(span_s), *request))

        # A full second without a response is a router failure, so it is not retried.
        rate, _, errors = retry_longer(attempt, seconds) if seconds < 1 else attempt(seconds)
        return rate, errors

    def is_ready(self) -> bool:
        """Return whether the router responds without errors."""
        with contextlib.suppress(BadOutput):
            return not self.run_load(0.02)[1]
        return False

    def run_in_netns(self, *command: str) -> str:
        """Run a command in the router's network namespace and return its output."""
        return subprocess.run(
            netns_command(self.pid, *command), capture_output=True, text=True, check=False
        ).stdout

    def memory_mb(self) -> float:
        """Return the router's resident memory in MB."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) / 1000

    def files(self) -> int:
        """Return the number of open file descriptors."""
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def time_wait_sockets(self) -> int:
        """Return the number of TIME-WAIT sockets in the router's network namespace."""
        match = re.search(
            r"^TCP: .* tw (\d+)", self.run_in_netns("cat", "/proc/net/sockstat"), re.M
        )
        return int(match[1]) if match else 0


def netns_command(pid: int, *command: str) -> tuple[str, ...]:
    """Wrap a command to run in the network namespace of a process."""
    return ("nsenter", "-t", str(pid), "-n", *command) if os.geteuid() == 0 else command


def web() -> ServiceSpec:
    """Return the spec of the backend service. Its tasks are healthy once they listen."""
    address = f"{{{{.Task.Address}}}}:{TARGET}"
    run = RunSpec(
        command=(sys.executable, "-c", SERVER, address),
        health=HealthCheck(
            test=("CMD", sys.executable, "-S", "-c", PROBE, address),
            interval_ns=5 * SECOND_NS,
            start_period_ns=30 * SECOND_NS,
            start_interval_ns=SECOND_NS // 10,
        ),
    )
    return ServiceSpec(
        name="web",
        replicas=REPLICAS,
        routes=(HttpRoute(host=HOST, port=TARGET),),
        task=TaskSpec(run=run),
        update=UpdatePolicy(monitor_ns=SECOND_NS // 5),
    )


def task_addresses(cluster: LocalCluster) -> Iterator[str]:
    """Yield the addresses of the service's tasks, which are the same on all nodes."""
    ingress = {item.network.id for item in cluster.sdk.networks.list() if item.network.is_ingress}
    is_kernel = any(node.description.plane == "kernel" for node in cluster.sdk.nodes.list())
    for task in filter(is_serving, cluster.sdk.tasks.list(service="web")):
        addresses = (item.address for item in task.attachments if item.network_id in ingress)
        yield next(addresses) if is_kernel else task.address


@contextlib.contextmanager
def routers(cluster: LocalCluster, directory: Path) -> Iterator[tuple[Router, Router]]:
    """Yield the ingress router of one node, and a standalone Traefik on the same node."""
    ports = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
    cluster.skep("ingress", "enable", "--program", install_traefik(), *ports, within_s=READY_S)
    cluster.sdk.services.create(web())
    cluster.sdk.wait_converged(("web",), timeout_s=READY_S)
    task = next(filter(is_serving, cluster.sdk.tasks.list(service="ingress")))
    assert task.node_id is not None
    assert task.status.pid is not None
    host = cluster.sdk.nodes.get(task.node_id).description.address
    ours = Router(task.status.pid, f"{host}:{HTTP_PORT}")
    program = Path(f"/proc/{ours.pid}/cmdline").read_text().split("\0")[0]
    servers = [{"url": f"http://{address}:{TARGET}"} for address in task_addresses(cluster)]
    router = {"rule": f"Host(`{HOST}`)", "service": "web"}
    http = {"routers": {"web": router}, "services": {"web": {"loadBalancer": {"servers": servers}}}}
    (directory / "peer.yml").write_text(json.dumps({"http": http}))
    arguments = (
        f"--entryPoints.web.address={host}:{PEER_PORT}",
        f"--providers.file.filename={directory / 'peer.yml'}",
    )
    command = netns_command(ours.pid, program, *arguments)
    # Use a separate session, as the router does: Linux divides CPU time between sessions.
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as peer:
        try:
            theirs = Router(peer.pid, f"{host}:{PEER_PORT}")
            for instance in (ours, theirs):
                eventually(instance.is_ready, READY_S, instance.address)
            yield ours, theirs
        finally:
            peer.kill()


def compare_routers(name: str, ours: Router, theirs: Router, rounds: int, seconds: float) -> Row:
    """Load both routers alternately and compare their request rates."""
    rates: tuple[list[float], list[float]] = ([], [])
    errors: dict[str, None] = {}
    for _ in range(rounds):
        for router, samples in zip((ours, theirs), rates, strict=True):
            rate, error = router.run_load(seconds)
            samples.append(rate)
            errors |= {error: None} if error else {}
    row = Row(name, "1/s", None, "Traefik", note="; ".join(errors))
    return with_min_ratio(paired(row, *rates), MIN_RATIO)


def apply_changes(cluster: LocalCluster, router_address: str) -> None:
    """Replace all tasks, scale up and down, and drain a node.

    The node at `router_address` is never drained, because that would stop the router under test.
    """
    services, nodes = cluster.sdk.services, cluster.sdk.nodes

    def change(transform: Callable[[ServiceSpec], ServiceSpec]) -> None:
        services.change("web", transform)
        cluster.sdk.wait_converged(("web",), timeout_s=READY_S)

    def next_release(spec: ServiceSpec) -> ServiceSpec:
        run = changed(spec.task.run, env=pairs({"VERSION": "2"}))
        return changed(spec, task=changed(spec.task, run=run))

    change(next_release)
    change(lambda spec: changed(spec, replicas=2 * REPLICAS))
    change(lambda spec: changed(spec, replicas=REPLICAS))
    router_nodes = {node.id for node in nodes.list() if node.description.address == router_address}
    node_ids = (task.node_id for task in filter(is_serving, cluster.sdk.tasks.list(service="web")))
    node_id = next(node for node in node_ids if node is not None and node not in router_nodes)
    nodes.update(node_id, availability=Availability.DRAIN)
    tasks = cluster.sdk.tasks
    eventually(
        lambda: not any(task.node_id == node_id for task in tasks.list(service="web")),
        READY_S,
        "a drained node",
    )
    nodes.update(node_id, availability=Availability.ACTIVE)


def measure_during_changes(cluster: LocalCluster, router: Router, seconds: float) -> Row:
    """Count failed requests during `apply_changes`, loading the router for `seconds` per second."""
    counts, errors = [], []
    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(apply_changes, cluster, router.address.partition(":")[0])
        while not changing.done():
            rate, error = router.run_load(seconds)
            counts.append(rate * seconds)
            errors += [error] if error else []
            wait((changing,), timeout=1.0 - seconds)
        changing.result()
    note = "; ".join((f"{sum(counts):.0f} requests", *errors[:3]))
    row = at_most("rounds with failed requests: update, scale, drain", "", len(errors), 0)
    return replace(row, note=note)


def measure(plane: str, effort: Effort, seconds: float | None) -> Iterator[Row]:
    """Run all measurements on one data plane."""
    rounds, round_s, usual_s = effort.select(FULL, QUICK, ONCE)
    long_s = seconds or usual_s
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        flags = ("--plane", plane, *effort.cluster_flags(workers=2))
        with (
            local_cluster(directory, *flags, stack=None) as cluster,
            routers(cluster, directory) as (ours, theirs),
        ):
            yield compare_routers(f"{plane}: requests", ours, theirs, rounds, round_s)
            before = ours.memory_mb()
            rate, errors = ours.run_load(long_s)
            yield Row(f"{plane}: sustained load for {long_s:g} s", "1/s", rate, note=errors)
            yield Row(
                f"{plane}: TIME-WAIT sockets after sustained load", "", ours.time_wait_sockets()
            )
            yield Row(f"{plane}: memory", "MB", ours.memory_mb(), "before load", before)
            yield Row(f"{plane}: open files", "", ours.files())
            yield compare_routers(
                f"{plane}: requests after sustained load", ours, theirs, rounds, round_s
            )
            row = measure_during_changes(cluster, ours, min(round_s, 1.0))
            yield replace(row, metric=f"{plane}: {row.metric}")


def main() -> None:
    """Run the benchmark and print its results."""
    options = argparse.ArgumentParser(add_help=False)
    options.add_argument("--plane", choices=PLANES, help="data plane to measure (default: both)")
    options.add_argument("--seconds", type=float, help="duration of the sustained load, in seconds")
    args, _ = options.parse_known_args()

    def rows(effort: Effort) -> Iterator[Row]:
        for plane in (args.plane,) if args.plane else effort.select(PLANES, PLANES, PLANES[:1]):
            if (
                reason := "wrk is not installed"
                if shutil.which("wrk") is None
                else unavailable_reason(plane)
            ):
                yield skipped(plane, reason)
            else:
                yield from measure(plane, effort, args.seconds)

    run("ingress", "compare the ingress router with standalone Traefik", rows, options)


if __name__ == "__main__":
    main()
