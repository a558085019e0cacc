"""Measure what changes cost one node: its netproxy, and its ingress router. Requires root.

netproxy uses the kernel data plane, and configures a real Traefik. The benchmark plays the manager,
and the other nodes and their tasks exist only in the endpoint stream. Each change is followed by a
pause, so that deferred work such as drift checks and saving is included. Path probes are off.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ipaddress
import itertools
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from bench.machine import checked_out
from bench.net.load import cpu_s
from bench.net.manager import create_identities
from bench.report import Effort, Row, run, skipped, with_max_ratio
from skep.api import codec
from skep.client.router_spec import Router, router_spec
from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.attach import router_directory
from skep.domain.messages.endpoints import (
    Endpoint,
    EndpointChanges,
    EndpointUpdate,
    LostNodes,
    NetproxyApplied,
    NetproxyMessage,
    NetworkEntry,
    NodeEntry,
    RouterFiles,
    ServiceEndpoints,
)
from skep.domain.rows.objects import Attachment
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import (
    PROCESS,
    HttpRoute,
    Port,
    RouteTls,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)
from skep.identity.adapters.credentials import Credentials
from skep.netproxy.endpoint_watcher.actor import FOLLOW_METHOD
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Service
from tests.support import netns
from tests.support.traefik import install_traefik

ROOT = Path(__file__).parent.parent
INGRESS = NetworkEntry(
    network_id=NetworkId("ingress"),
    name="ingress",
    vni=4200,
    subnet="10.64.0.0/12",
    is_ingress=True,
)
HTTP_PORT, HTTPS_PORT, MANAGER_PORT = 8180, 8543, 7777
TIMEOUT_S = 120.0
# Longer than the quiet period of drift checks, and than the period of saving.
PAUSE_S = 2.5
# The time for a task to start or to exit, and the time between the updates of a burst.
TASK_S, BURST_PERIOD_S = 0.3, 0.1
MAX_RATIO = 0.2
# The other nodes cannot respond to path probes, so their paths would keep failing.
NETPROXY = """
from skep.netproxy import main
main._start_probes = lambda *_: None
raise SystemExit(main.main())
"""
REPLACED = "netproxy CPU per replaced task"

Results = dict[str, float]
Tasks = tuple[Endpoint, ...]


class Layout(NamedTuple):
    """The size of a cluster. Its services have either a route or a published port."""

    nodes: int
    services: int
    replicas: int
    is_routed: bool


class FakeManager:
    """Sends changes to one netproxy, and tracks its acknowledgments.

    Like a real manager, it sends incremental frames only to a netproxy that accepts them.
    """

    def __init__(self, layout: Layout, own: NodeEntry) -> None:
        self._layout = layout
        self._addresses = map(str, ipaddress.IPv4Network(INGRESS.subnet).hosts())
        self._numbers = itertools.count()
        self.nodes = [replace(own, ingress_address=next(self._addresses))]
        self.nodes += [self._create_node() for _ in range(layout.nodes - 1)]
        self._services = [self._create_service(number) for number in range(layout.services)]
        self._frames = asyncio.Queue[EndpointUpdate]()
        self._version = 0
        self._accepts_changes = False
        self._lost = LostNodes()
        self._applied = NetproxyApplied(version=0)
        self._progress = asyncio.Condition()
        self.send(
            is_complete=True,
            services=tuple(self._services),
            nodes=tuple(self.nodes),
            networks=(INGRESS,),
        )
        self._notify(router=RouterFiles(is_local=layout.is_routed, ports=(HTTP_PORT, HTTPS_PORT)))

    async def serve(self, stream: Any) -> None:
        """Serve the endpoint stream."""

        async def write() -> None:
            while True:
                try:
                    frame = await asyncio.wait_for(self._frames.get(), PAUSE_S)
                except TimeoutError:
                    self._notify(is_keepalive=self._accepts_changes)
                else:
                    await stream.send(codec.encode(frame))

        writer = asyncio.ensure_future(write())
        try:
            while (frame := await stream.receive()) is not None:
                message = codec.decode(NetproxyMessage, frame)
                if message.follow is not None:
                    self._accepts_changes = message.follow.accepts_changes
                async with self._progress:
                    self._applied = message.applied or self._applied
                    self._progress.notify_all()
        finally:
            writer.cancel()

    def send(self, **fields: Any) -> int:
        """Send an update, and return its version."""
        self._version += 1
        update = EndpointUpdate(from_version=self._version - 1, version=self._version, **fields)
        self._frames.put_nowait(update)
        return self._version

    async def wait(self, version: int) -> None:
        """Wait until the node and its router have applied a version."""

        def is_applied() -> bool:
            return self._applied.version >= version and not self._applied.errors

        try:
            async with asyncio.timeout(TIMEOUT_S), self._progress:
                await self._progress.wait_for(is_applied)
        except TimeoutError:
            raise TimeoutError(f"expected version {version}, got {self._applied}") from None

    async def replace_task(self, number: int) -> None:
        """Replace a task of a service, starting the new task first."""
        service = self._services[number]
        (old, *rest), new = service.endpoints, self._create_task(service.name)
        for serving, inactive, pause_s in (
            ((old, *rest), (new,), TASK_S),
            ((old, *rest, new), (), 0.0),
            ((*rest, new), (old,), TASK_S),
            ((*rest, new), (), 0.0),
        ):
            version = self._send_tasks({number: (serving, inactive)})
            # Managers wait only before they stop a task.
            if old in inactive:
                await self.wait(version)
            await asyncio.sleep(pause_s)

    async def replace_tasks(self, count: int) -> None:
        """Replace one task in each of `count` services, in overlapping updates."""

        async def update(number: int) -> None:
            await asyncio.sleep(number * BURST_PERIOD_S)
            await self.replace_task(number)

        await asyncio.gather(*map(update, range(count)))

    async def add_node(self, _: int) -> None:
        """Let a node join."""
        self.nodes.append(self._create_node())
        await self.wait(self.send(nodes=(self.nodes[-1],)))

    async def lose_node(self, number: int) -> None:
        """Report another node as lost, and take its tasks out of service."""
        lost = [node.node_id for node in self.nodes[1 : number + 2]]
        previous, self._lost = self._lost, LostNodes(node_ids=tuple(lost))
        self._notify(lost=self._lost.relative_to(previous) if self._accepts_changes else self._lost)
        changed = {}
        for index, service in enumerate(self._services):
            if gone := [task for task in service.endpoints if task.node_id in lost]:
                serving = tuple(task for task in service.endpoints if task not in gone)
                changed[index] = serving, (*service.inactive_endpoints, *gone)
        await self.wait(self._send_tasks(changed))

    def _send_tasks(self, tasks: Mapping[int, tuple[Tasks, Tasks]]) -> int:
        """Set the serving and the inactive tasks of some services, and return the new version."""
        changes = tuple(_find_changes(self._services[index], *new) for index, new in tasks.items())
        for index, change in zip(tasks, changes, strict=True):
            self._services[index] = change.apply_to(self._services[index])
        if self._accepts_changes:
            return self.send(changes=changes)
        return self.send(services=tuple(self._services[index] for index in tasks))

    def _notify(self, **fields: Any) -> None:
        version = self._version
        self._frames.put_nowait(EndpointUpdate(from_version=version, version=version, **fields))

    def _create_node(self) -> NodeEntry:
        number = next(self._numbers)
        return NodeEntry(
            node_id=NodeId(f"node{number:021}"),
            address=str(ipaddress.IPv4Address("172.20.0.1") + number),
            ingress_address=next(self._addresses),
        )

    def _create_task(self, service_name: str) -> Endpoint:
        number = next(self._numbers)
        return Endpoint(
            task_id=TaskId(f"task{number:021}"),
            node_id=self.nodes[1 + number % (len(self.nodes) - 1)].node_id,
            address="",
            name=f"{service_name}.{number}",
            attachments=(Attachment(network_id=INGRESS.network_id, address=next(self._addresses)),),
        )

    def _create_service(self, number: int) -> ServiceEndpoints:
        name = f"site{number}"
        tasks = tuple(self._create_task(name) for _ in range(self._layout.replicas))
        service = ServiceEndpoints(
            service_id=ServiceId(f"service{number:018}"), name=name, endpoints=tasks, stack=name
        )
        if not self._layout.is_routed:
            return replace(service, ports=(Port(target=80, published=20_000 + number),))
        route = HttpRoute(host=f"{name}.example.org", port=80, tls=RouteTls.AUTO)
        routing = routing_of(ServiceSpec(name=name, task=TaskSpec(run=RunSpec()), routes=(route,)))
        return replace(service, router_labels=routing.labels, routed=(80,))


def _find_changes(service: ServiceEndpoints, serving: Tasks, inactive: Tasks) -> EndpointChanges:
    """Return the changes that give a service these tasks."""
    gone = {*service.endpoints, *service.inactive_endpoints}.difference(serving, inactive)
    return EndpointChanges(
        service_id=service.service_id,
        endpoints=tuple(task for task in serving if task not in service.endpoints),
        inactive_endpoints=tuple(
            task for task in inactive if task not in service.inactive_endpoints
        ),
        removed=tuple(sorted(task.task_id for task in gone)),
    )


@contextlib.asynccontextmanager
async def _running(command: Sequence[str], directory: Path, log: Path) -> AsyncIterator[int]:
    """Run a process, and yield its ID."""
    with log.open("ab") as file:
        process = await asyncio.create_subprocess_exec(
            *command, cwd=directory, stdout=file, stderr=file
        )
    try:
        yield process.pid
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


def _router_command(directory: str, host: str) -> list[str]:
    router = Router(PROCESS, install_traefik(), HTTP_PORT, HTTPS_PORT)
    spec = router_spec(router, shares_machine=True).task.run
    return [
        text.replace("{{.Node.Address}}", host).replace("{{.Node.Router}}", directory)
        for text in (*spec.command, *spec.args)
    ]


def _list_descendants(pid: int) -> list[int]:
    """Return a process and its descendants, such as netproxy's DNS server and relay workers."""
    files = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for file in files for child in file.read_text().split()]
    return [pid, *itertools.chain.from_iterable(map(_list_descendants, children))]


async def _measure_cpu(pids: Sequence[int], change: Awaitable[None]) -> tuple[float, list[float]]:
    """Return the duration of a change and its pause, and each process's CPU time, in seconds."""
    started, before = time.monotonic(), [cpu_s(_list_descendants(pid)) for pid in pids]
    await change
    await asyncio.sleep(PAUSE_S)
    after = [cpu_s(_list_descendants(pid)) for pid in pids]
    spent_s = [end - start for start, end in zip(before, after, strict=True)]
    return time.monotonic() - started, spent_s


async def _measure_changes(
    manager: FakeManager, pids: Sequence[int], layout: Layout, count: int
) -> Results:
    for number in range(min(count, 3)):  # Warm up.
        await _measure_cpu(pids, manager.replace_task(number))
    idle = [await _measure_cpu(pids, asyncio.sleep(0)) for _ in range(min(count, 3))]
    idle_share = statistics.median(spent_s[0] / span_s for span_s, spent_s in idle)
    results = {"netproxy CPU while idle, per second": 1000 * idle_share}

    async def measure_change(
        change: Callable[[int], Awaitable[None]], numbers: Sequence[int]
    ) -> list[float]:
        """Return the median CPU times in milliseconds, without netproxy's idle share."""
        samples = []
        for number in numbers:
            span_s, [netproxy_s, *router_s] = await _measure_cpu(pids, change(number))
            samples.append((netproxy_s - idle_share * span_s, *router_s))
        return [1000 * statistics.median(column) for column in zip(*samples, strict=True)]

    results[REPLACED], *router = await measure_change(manager.replace_task, range(count))
    if not layout.is_routed:
        for name, change in (("joining", manager.add_node), ("lost", manager.lose_node)):
            [results[f"netproxy CPU per {name} node"]] = await measure_change(
                change, range(min(count, 3))
            )
        return results
    [results["router CPU per replaced task"]] = router
    size, started = layout.services // 4, time.monotonic()
    burst = await measure_change(manager.replace_tasks, (size,))
    return results | {
        f"duration of a burst of {size}": 1000 * (time.monotonic() - started - PAUSE_S),
        f"netproxy CPU for a burst of {size}": burst[0],
        f"router CPU for a burst of {size}": burst[1],
    }


async def _measure_node(
    tree: Path, own: NodeEntry, directory: Path, layout: Layout, count: int
) -> Results:
    """Run the netproxy of a source tree in the current namespace, and measure it."""
    identities = create_identities(str(directory), ((own.node_id, own.address),))
    address, attach = f"{own.address}:{MANAGER_PORT}", f"unix:{directory}/attach.sock"
    netproxy = (
        *(sys.executable, "-c", NETPROXY, "--plane", "kernel"),
        *("--node-id", own.node_id, "--cluster-id", "bench", "--address", own.address),
        *("--identity", f"{identities}/worker-{own.node_id}", "--managers", address),
        *("--attach", attach, "--state-dir", str(directory / "state")),
    )
    manager, log = FakeManager(layout, own), directory / "log"
    transport = GrpcTransport((), Credentials(Path(identities, "manager-bench")))
    async with contextlib.AsyncExitStack() as stack:
        listener = await transport.listen(address, Service(streams={FOLLOW_METHOD: manager.serve}))
        stack.push_async_callback(listener.close)

        @stack.push_async_callback
        async def clean() -> None:
            with log.open("ab") as file:
                command = (*netproxy, "--clean")
                await (await asyncio.create_subprocess_exec(*command, cwd=tree, stdout=file)).wait()

        pids = [await stack.enter_async_context(_running(netproxy, tree, log))]
        await manager.wait(1)
        if layout.is_routed:
            files = router_directory(attach)
            router = _running(_router_command(files, own.address), Path(files), log)
            pids.append(await stack.enter_async_context(router))
            await _wait_for_route(own.address)
        return await _measure_changes(manager, pids, layout, count)


async def _wait_for_route(host: str) -> None:
    """Wait until the router redirects requests for the first service to HTTPS."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            await asyncio.sleep(0.2)
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_connection(host, HTTP_PORT)
                with contextlib.closing(writer):
                    writer.write(b"GET / HTTP/1.1\r\nHost: site0.example.org\r\n\r\n")
                    if b" 30" in await reader.readline():
                        return


def _measure_tree(tree: Path, layout: Layout, count: int) -> Results:
    with tempfile.TemporaryDirectory() as directory, netns.lab(1) as lab:
        own = NodeEntry(node_id=NodeId(f"{lab.name}-n1"), address=lab.address("n1"))
        return lab.run("n1", asyncio.run, _measure_node(tree, own, Path(directory), layout, count))


def measure(effort: Effort, beside: str | None, only: str | None) -> Iterator[Row]:
    """Measure a cluster with many routes, and a cluster with many nodes and published ports."""
    if reason := netns.unavailable_reason():
        yield skipped("changes on a node", reason)
        return
    hosts, nodes, ports = effort.select((200, 1000, 300), (200, 1000, 300), (8, 8, 4))
    layouts = {
        "routes": (f"{hosts} hosts", Layout(4, hosts, 3, is_routed=True)),
        "ports": (f"{nodes:,} nodes", Layout(nodes, ports, max(ports // 10, 2), is_routed=False)),
    }
    count = effort.select(7, 3, 1)
    with tempfile.TemporaryDirectory() as directory:
        earlier = checked_out(beside, Path(directory)) if beside else None
        for label, layout in (layouts[name] for name in layouts if only in (None, name)):
            results = _measure_tree(ROOT, layout, count)
            baseline = _measure_tree(earlier, layout, count) if earlier else {}
            for metric, value in results.items():
                row = Row(f"{label}: {metric}", "ms", value, beside or "-", baseline.get(metric))
                has_target = layout.is_routed and metric == REPLACED
                yield with_max_ratio(row, MAX_RATIO if has_target else None)


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier commit to compare with")
    parser.add_argument("--only", choices=("routes", "ports"), help="the cluster to measure")
    options = parser.parse_known_args()[0]
    text = "measure what changes cost one node"
    run("routes", text, lambda effort: measure(effort, options.beside, options.only), parser)


if __name__ == "__main__":
    main()
