"""Requests by host name through the ingress router, beside the same Traefik by itself.

The other Traefik has the tasks' addresses in its file, and its own defaults. Both run on one node,
and are asked in turns, with a service of three tasks on three nodes. Then the router alone is asked
at full speed for `--seconds`, and compared again: a node that runs out of local ports, memory or
file descriptors gets slower. Last, the service is updated and scaled, and a node drained.

Needs `wrk` and Traefik, and root for the kernel plane.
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
from bench.net.load import ever_longer, wrk_for
from bench.report import Effort, Row, at_most, paired, run, skipped, with_least_ratio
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
from tests.support.netcluster import why_not

PLANES = ("relay", "kernel")
HOST, TARGET = "shop.example.org", 8080
HTTP_PORT, HTTPS_PORT, PEER_PORT = 8180, 8543, 8181
REPLICAS = 3
# How many rounds, how long each, and how long the router alone is asked.
FULL, QUICK, ONCE = (15, 3, 600), (5, 2, 10), (1, 0.02, 0.02)
READY_S = 60.0
LEAST_RATIO = 0.9
# A TCP server by itself would be limited by Python; this one spends a tenth of what Traefik does.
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
    """One of the two: its process and where it is asked."""

    pid: int
    address: str

    def ask(self, seconds: float) -> tuple[float, str]:
        """Requests per second, and errors. Raises BadOutput."""
        request = ("-H", f"Host: {HOST}", f"http://{self.address}/")

        def attempt(span_s: float) -> tuple[float, float, str]:
            return parse_wrk(self.beside(*wrk_for(span_s), *request))

        # A whole second without an answer is a failure of the router, and isn't tried again.
        rate, _, errors = ever_longer(attempt, seconds) if seconds < 1 else attempt(seconds)
        return rate, errors

    def is_ready(self) -> bool:
        """Whether it answers without errors."""
        with contextlib.suppress(BadOutput):
            return not self.ask(0.02)[1]
        return False

    def beside(self, *command: str) -> str:
        """The output of a program in the router's network."""
        return subprocess.run(
            inside(self.pid, *command), capture_output=True, text=True, check=False
        ).stdout

    def memory_mb(self) -> float:
        """Its resident memory."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) / 1000

    def files(self) -> int:
        """Its open file descriptors."""
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def waiting(self) -> int:
        """The closed connections of its network for which the kernel still keeps the port."""
        found = re.search(r"^TCP: .* tw (\d+)", self.beside("cat", "/proc/net/sockstat"), re.M)
        return int(found[1]) if found else 0


def inside(pid: int, *command: str) -> tuple[str, ...]:
    """The command line of a program in the network of a process."""
    return ("nsenter", "-t", str(pid), "-n", *command) if os.geteuid() == 0 else command


def web() -> ServiceSpec:
    """Its tasks are ready once they listen."""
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


def tasks_of(cluster: LocalCluster) -> Iterator[str]:
    """The addresses of the service's tasks, which are the same on all nodes."""
    ingress = {each.network.id for each in cluster.sdk.networks.list() if each.network.is_ingress}
    is_kernel = any(node.description.plane == "kernel" for node in cluster.sdk.nodes.list())
    for task in filter(is_serving, cluster.sdk.tasks.list(service="web")):
        found = (each.address for each in task.attachments if each.network_id in ingress)
        yield next(found) if is_kernel else task.address


@contextlib.contextmanager
def routers(cluster: LocalCluster, folder: Path) -> Iterator[tuple[Router, Router]]:
    """The cluster's router on one node, and the other Traefik beside it."""
    ports = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
    cluster.skep("ingress", "enable", *ports, within_s=READY_S)
    cluster.sdk.services.create(web())
    cluster.sdk.wait_converged(("web",), timeout_s=READY_S)
    task = next(filter(is_serving, cluster.sdk.tasks.list(service="ingress")))
    assert task.node_id is not None
    assert task.status.pid is not None
    host = cluster.sdk.nodes.get(task.node_id).description.address
    ours = Router(task.status.pid, f"{host}:{HTTP_PORT}")
    program = Path(f"/proc/{ours.pid}/cmdline").read_text().split("\0")[0]
    servers = [{"url": f"http://{address}:{TARGET}"} for address in tasks_of(cluster)]
    router = {"rule": f"Host(`{HOST}`)", "service": "web"}
    http = {"routers": {"web": router}, "services": {"web": {"loadBalancer": {"servers": servers}}}}
    (folder / "peer.yml").write_text(json.dumps({"http": http}))
    arguments = (
        f"--entryPoints.web.address={host}:{PEER_PORT}",
        f"--providers.file.filename={folder / 'peer.yml'}",
    )
    command = inside(ours.pid, program, *arguments)
    # In a session of its own, as the router is: Linux shares out processors by sessions.
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as peer:
        try:
            theirs = Router(peer.pid, f"{host}:{PEER_PORT}")
            for each in (ours, theirs):
                eventually(each.is_ready, READY_S, each.address)
            yield ours, theirs
        finally:
            peer.kill()


def in_turns(name: str, ours: Router, theirs: Router, rounds: int, seconds: float) -> Row:
    """Both asked in turns."""
    rates: tuple[list[float], list[float]] = ([], [])
    errors: dict[str, None] = {}
    for _ in range(rounds):
        for router, found in zip((ours, theirs), rates, strict=True):
            rate, wrong = router.ask(seconds)
            found.append(rate)
            errors |= {wrong: None} if wrong else {}
    row = Row(name, "1/s", None, "Traefik", note="; ".join(errors))
    return with_least_ratio(paired(row, *rates), LEAST_RATIO)


def changes(cluster: LocalCluster, stays: str) -> None:
    """Replace all tasks, scale up and down, and drain a node, but not the one at `stays`: its
    router would end."""
    services, nodes = cluster.sdk.services, cluster.sdk.nodes

    def change(how: Callable[[ServiceSpec], ServiceSpec]) -> None:
        services.change("web", how)
        cluster.sdk.wait_converged(("web",), timeout_s=READY_S)

    def released(spec: ServiceSpec) -> ServiceSpec:
        run = changed(spec.task.run, env=pairs({"VERSION": "2"}))
        return changed(spec, task=changed(spec.task, run=run))

    change(released)
    change(lambda spec: changed(spec, replicas=2 * REPLICAS))
    change(lambda spec: changed(spec, replicas=REPLICAS))
    own = {each.id for each in nodes.list() if each.description.address == stays}
    homes = (task.node_id for task in filter(is_serving, cluster.sdk.tasks.list(service="web")))
    node_id = next(each for each in homes if each is not None and each not in own)
    nodes.update(node_id, availability=Availability.DRAIN)
    tasks = cluster.sdk.tasks
    eventually(
        lambda: not any(task.node_id == node_id for task in tasks.list(service="web")),
        READY_S,
        "a drained node",
    )
    nodes.update(node_id, availability=Availability.ACTIVE)


def under_changes(cluster: LocalCluster, router: Router, seconds: float) -> Row:
    """Requests that fail meanwhile. The router is asked for so long in each second."""
    counts, errors = [], []
    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(changes, cluster, router.address.partition(":")[0])
        while not changing.done():
            rate, wrong = router.ask(seconds)
            counts.append(rate * seconds)
            errors += [wrong] if wrong else []
            wait((changing,), timeout=1.0 - seconds)
        changing.result()
    note = "; ".join((f"{sum(counts):.0f} requests", *errors[:3]))
    row = at_most("rounds with lost requests: update, scale, drain", "", len(errors), 0)
    return replace(row, note=note)


def measure(plane: str, effort: Effort, seconds: float | None) -> Iterator[Row]:
    """One plane's figures."""
    rounds, round_s, usual_s = effort.of(FULL, QUICK, ONCE)
    long_s = seconds or usual_s
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        flags = ("--plane", plane, *effort.cluster_flags(workers=2))
        with (
            local_cluster(folder, *flags, stack=None) as cluster,
            routers(cluster, folder) as (ours, theirs),
        ):
            yield in_turns(f"{plane}: requests", ours, theirs, rounds, round_s)
            before = ours.memory_mb()
            rate, errors = ours.ask(long_s)
            yield Row(f"{plane}: the router alone for {long_s:g} s", "1/s", rate, note=errors)
            yield Row(f"{plane}: ports in TIME-WAIT after it", "", ours.waiting())
            yield Row(f"{plane}: memory", "MB", ours.memory_mb(), "before it", before)
            yield Row(f"{plane}: open files", "", ours.files())
            yield in_turns(f"{plane}: requests after it", ours, theirs, rounds, round_s)
            row = under_changes(cluster, ours, min(round_s, 1.0))
            yield replace(row, metric=f"{plane}: {row.metric}")


def main() -> None:
    """Measure and print."""
    options = argparse.ArgumentParser(add_help=False)
    options.add_argument("--plane", choices=PLANES, help="only this one; default: both")
    options.add_argument("--seconds", type=float, help="how long the router alone is asked")
    given, _ = options.parse_known_args()

    def rows(effort: Effort) -> Iterator[Row]:
        for plane in (given.plane,) if given.plane else effort.of(PLANES, PLANES, PLANES[:1]):
            if why := "wrk is missing" if shutil.which("wrk") is None else why_not(plane):
                yield skipped(plane, why)
            else:
                yield from measure(plane, effort, given.seconds)

    run("ingress", "requests by host name, beside the same Traefik by itself", rows, options)


if __name__ == "__main__":
    main()
