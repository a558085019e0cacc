"""Serve the endpoint stream and time its updates: `python -m bench.net.manager PLAN`.

Runs in a network namespace that the nodes can reach. The versioned feed, the gRPC stream and the
three netproxy processes are real, but there is no Raft. A change is timed from when a commit is
passed to the feed until the last netproxy acknowledges it.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import uvloop

from bench.net.load import cpu_s
from skep.api import codec
from skep.domain.base import ClusterId, NetworkId, NodeId, ServiceId, TaskId, replace
from skep.domain.identity import Role
from skep.domain.messages.attach import AttachRequest, AttachResponse, DetachRequest
from skep.domain.messages.control import WatchAction
from skep.domain.messages.endpoints import NetworkQuery
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import Attachment, Network, Object, Service, Task, TaskStatus, Vip
from skep.domain.rows.positions import StatePosition
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import NetworkSpec, NetworkUse, Port, RunSpec, ServiceSpec, TaskSpec
from skep.errors import CallError, Code
from skep.identity.adapters.credentials import Credentials
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.endpoints.service import METHOD, EndpointServer
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import Service as Calls
from skep.runtime.env import real_env
from tests.support.identities import Identities

TIMEOUT_S = 120.0
CLUSTER = ClusterId("bench")
INGRESS, FIRST, SECOND = NetworkId("ingress"), NetworkId("first"), NetworkId("second")
NETWORKS = (
    (INGRESS, 4200, "10.64.0.0/12"),
    (FIRST, 4201, "10.80.0.0/12"),
    (SECOND, 4202, "10.96.0.0/12"),
)
# Minimum number of changes in a series, however long they take.
MIN_CHANGES = 10
BIG = ServiceId("big")
# Offsets within a subnet at which each type of address starts.
TASKS_FROM, VIPS_FROM, ATTACHED_FROM = 1000, 600_000, 900_000


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster layout and the measurements to run."""

    address: str
    nodes: tuple[tuple[str, str], ...]
    """ID and underlay address of each node."""
    sockets: tuple[str, ...]
    """Address at which each node's netproxy serves its worker."""
    identities: str
    """Directory that contains all identities."""
    services: int
    marks: tuple[str, ...] = ()
    """Command-line substrings that identify the netproxy processes."""
    replicas: int = 3
    published: int = 20
    """Number of services that publish a port. The rest have only a virtual IP."""
    changes: int = 100
    big: int = 0
    big_changes: int = 20
    attaches: int = 0
    series_s: float = 12.0
    """Time limit for a series of changes."""


class Series(msgspec.Struct, frozen=True, kw_only=True):
    """The duration of each change, and the mean CPU time per change of one node's netproxy."""

    times_s: tuple[float, ...] = ()
    cpu_s: float = 0.0


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """Timings of the initial sync, each type of change, and task attachment."""

    initial_sync_s: float = 0.0
    internal: Series = Series()
    published: Series = Series()
    big: Series = Series()
    attach: Series = Series()
    problems: tuple[str, ...] = ()


class FakeStore:
    """A stand-in for the store that has only tables and commit subscribers."""

    def __init__(self) -> None:
        self.tables = Tables()
        self.version = 1
        self.has_caught_up = True
        self.position = StatePosition()
        self._subscribers: list[Callable[[list[Change]], None]] = []

    def contains(self, position: StatePosition) -> bool:
        """See `Store.contains`."""
        return True

    def subscribe(self, subscriber: Callable[[list[Change]], None]) -> None:
        """See `Store.subscribe`."""
        self._subscribers.append(subscriber)

    def commit(self, *rows: Object) -> None:
        """Write these rows and notify subscribers."""
        self.version += 1
        changes = []
        for row in rows:
            old = self.tables.get(type(row), row.id)
            self.tables.put(row)
            action = WatchAction.CREATE if old is None else WatchAction.UPDATE
            changes.append(Change(self.version, action, row, old))
        for subscriber in self._subscribers:
            subscriber(changes)


def create_identities(directory: str, nodes: Sequence[tuple[str, str]]) -> str:
    """Create identities for the manager and the nodes, and return their directory."""
    identities = Identities(Path(directory) / "identities", str(CLUSTER))
    identities.make(Role.MANAGER, "bench")
    for node_id, _ in nodes:
        identities.make(Role.WORKER, node_id)
    return str(identities.directory)


class Bench:
    """Runs the measurements of one cluster in sequence."""

    def __init__(self, plan: Plan, directory: Path) -> None:
        self._plan = plan
        own = Credentials(Path(plan.identities) / "manager-bench")
        self._env = real_env("bench", GrpcTransport((), own), RealDisk(directory))
        self._store = FakeStore()
        self._server = EndpointServer(self._env, self._store, CLUSTER)
        self._moved = asyncio.Event()
        self._server.on_progress = self._moved.set
        self._numbers = itertools.count(ATTACHED_FROM)

    async def run(self) -> Result:
        """Run all measurements in the plan."""
        plan = self._plan
        start_time = time.perf_counter()
        async with self.serving():
            whole_s = time.perf_counter() - start_time
            # Attach one client task on each node.
            for number in range(len(plan.nodes)):
                await self._attach(number, f"client{number}", (FIRST,))
            await self._change(ServiceId("s0"), 4)
            return Result(
                initial_sync_s=whole_s,
                attach=await self._series(self._time_attaches(plan.attaches), 1),
                internal=await self._measure_service(
                    ServiceId(f"s{plan.services - 1}"), plan.changes
                ),
                published=await self._measure_service(ServiceId("s0"), plan.changes),
                big=await self._measure_service(BIG, plan.big_changes) if plan.big else Series(),
                problems=await self._problems(),
            )

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Serve the endpoint stream, and enter the context once every node has applied the plan."""
        for row in _rows(self._plan):
            self._store.tables.put(row)
        self._server.start()
        listener = await self._env.transport.listen(
            self._plan.address, Calls(streams={METHOD: self._server.serve})
        )
        try:
            await self._all_applied()
            yield
        finally:
            await listener.close()

    async def _measure_service(self, service_id: ServiceId, count: int) -> Series:
        # Warm up: the first changes include one-time work.
        await self._change(service_id, 2)
        return await self._series(self._change(service_id, count), len(self._plan.nodes))

    async def _series(self, work: Awaitable[list[float]], nodes: int) -> Series:
        pids = _pids(self._plan.marks)
        before_s = cpu_s(pids)
        times_s = await work
        spent_s = cpu_s(pids) - before_s
        return Series(times_s=tuple(times_s), cpu_s=spent_s / nodes / max(len(times_s), 1))

    async def _change(self, service_id: ServiceId, count: int) -> list[float]:
        """Remove or re-add one backend of a service `count` times, or until the time limit."""
        task = next(iter(self._store.tables.tasks_of_service(service_id)))
        times: list[float] = []
        until = time.perf_counter() + self._plan.series_s
        while len(times) < count and (len(times) < MIN_CHANGES or time.perf_counter() < until):
            status = replace(task.status, is_healthy=not task.status.is_healthy)
            task = replace(task, status=status)
            start_time = time.perf_counter()
            self._store.commit(task)
            await self._all_applied()
            times.append(time.perf_counter() - start_time)
        return times

    async def _all_applied(self) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while not self._is_applied():
                self._moved.clear()
                await self._moved.wait()

    def _is_applied(self) -> bool:
        progress = self._server.list_netproxies()
        version = self._store.version
        all_connected = len(progress) == len(self._plan.nodes)
        return all_connected and all(node.version >= version for node in progress)

    async def _time_attaches(self, count: int) -> list[float]:
        """Return the seconds for each of `count` requests to attach a task to two networks."""
        times = []
        for number in range(count):
            task = f"more{number}"
            began = time.perf_counter()
            await self._attach(0, task, (FIRST, SECOND))
            times.append(time.perf_counter() - began)
            await self._call(0, "Detach", DetachRequest(task_id=TaskId(task)))
        return times

    async def _attach(self, node: int, task: str, networks: Sequence[NetworkId]) -> AttachResponse:
        subnets = {network: subnet for network, _, subnet in NETWORKS}
        number = next(self._numbers)
        attachments = tuple(
            Attachment(network_id=network_id, address=_address(subnets[network_id], number))
            for network_id in networks
        )
        return await self._attach_as(node, TaskId(task), attachments)

    async def _attach_as(
        self, node: int, task_id: TaskId, attachments: tuple[Attachment, ...]
    ) -> AttachResponse:
        request = AttachRequest(
            task_id=task_id,
            service_id=ServiceId("bench"),
            service_name="bench",
            attachments=attachments,
        )
        until = self._env.now() + TIMEOUT_S
        while True:
            try:
                return codec.decode(AttachResponse, await self._call(node, "Attach", request))
            except CallError as error:
                # Retry as a worker does, because netproxy may still be busy with an earlier
                # operation.
                if error.code is not Code.UNAVAILABLE or self._env.now() > until:
                    raise
                await asyncio.sleep(0.01)

    async def _call(self, node: int, name: str, request: AttachRequest | DetachRequest) -> bytes:
        channel = self._env.transport.channel(self._plan.sockets[node])
        try:
            data = codec.encode(request)
            return await channel.call(f"skep.v1.Netproxy/{name}", data, deadline_s=TIMEOUT_S)
        finally:
            await channel.close()

    async def _problems(self) -> tuple[str, ...]:
        """Return the problems that netproxy reports, including drift of the kernel state."""
        question = NetworkQuery(id="bench")
        responses, unresponsive = await self._server.query(question, None, TIMEOUT_S)
        problems = [f"{node} did not respond" for node in unresponsive]
        for response in responses:
            problems += [
                f"{response.node_id}: {e}" for e in response.problems + response.differences
            ]
        # Most tasks in the plan exist only as rows, so ignore this warning.
        return tuple(problem for problem in problems if "a firewall blocks UDP port" not in problem)


def _pids(marks: Sequence[str]) -> list[int]:
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            args = (process / "cmdline").read_bytes().decode(errors="replace")
            if "netproxy" in args and any(mark in args for mark in marks):
                pids.append(int(process.name))
    return pids


def _rows(plan: Plan) -> list[Object]:
    rows: list[Object] = [
        Network(
            id=network_id,
            name=str(network_id),
            spec=NetworkSpec(name=str(network_id), subnet=subnet),
            vni=vni,
            subnet=subnet,
            is_ingress=network_id == INGRESS,
        )
        for network_id, vni, subnet in NETWORKS
    ]
    for number, (node_id, address) in enumerate(plan.nodes, 1):
        rows.append(
            Node(
                id=NodeId(node_id),
                name=node_id,
                role=NodeRole.WORKER,
                description=NodeDescription(
                    hostname=node_id,
                    address=address,
                    plane="kernel",
                ),
                ingress_address=_address(NETWORKS[0][2], number),
            )
        )
    numbers = itertools.count(TASKS_FROM)
    for number, (node_id, _) in enumerate(plan.nodes, 1):
        # Managers send a network only to nodes with a task on it. These rows stand in for attached
        # tasks.
        offset = next(numbers)
        rows.append(
            Task(
                id=TaskId(f"bench-{number}"),
                service_id=ServiceId("bench"),
                service_name="bench",
                revision=1,
                slot=number,
                node_id=NodeId(node_id),
                attachments=tuple(
                    Attachment(network_id=attached_id, address=_address(subnet, offset))
                    for attached_id, _, subnet in NETWORKS[1:]
                ),
            )
        )
    for number in range(plan.services):
        is_published = number < plan.published
        rows += _service(
            plan, ServiceId(f"s{number}"), number, is_published, plan.replicas, numbers
        )
    if plan.big:
        rows += _service(plan, BIG, plan.services, False, plan.big, numbers)
    return rows


def addresses(plan: Plan) -> list[str]:
    """Return the addresses of all tasks, services and nodes in the plan."""
    result = []
    for row in _rows(plan):
        match row:
            case Task(attachments=attachments):
                result += [item.address for item in attachments]
            case Service(vips=vips):
                result += [item.address for item in vips]
            case Node(ingress_address=address):
                result.append(address)
    return result


def _service(  # noqa: PLR0913 - every argument varies between services
    plan: Plan,
    service_id: ServiceId,
    number: int,
    is_published: bool,
    replicas: int,
    numbers: itertools.count[int],
) -> list[Object]:
    ports = (Port(target=80, published=20_000 + number),) if is_published else ()
    use = (NetworkUse(network=str(FIRST)),)
    networks = (FIRST, INGRESS) if is_published else (FIRST,)
    subnets = {network: subnet for network, _, subnet in NETWORKS}
    vip = Vip(network_id=FIRST, index=number, address=_address(subnets[FIRST], VIPS_FROM + number))
    spec = ServiceSpec(
        name=str(service_id), task=TaskSpec(run=RunSpec(), networks=use), ports=ports
    )
    rows: list[Object] = [
        Service(id=service_id, name=spec.name, spec=spec, ports=ports, vips=(vip,))
    ]
    for slot in range(replicas):
        offset = next(numbers)
        rows.append(
            Task(
                id=TaskId(f"{service_id}-{slot}"),
                service_id=service_id,
                service_name=spec.name,
                revision=1,
                slot=slot + 1,
                status=TaskStatus(state=TaskState.RUNNING),
                node_id=NodeId(plan.nodes[slot % len(plan.nodes)][0]),
                address="127.0.0.1",
                attachments=tuple(
                    Attachment(network_id=network_id, address=_address(subnets[network_id], offset))
                    for network_id in networks
                ),
            )
        )
    return rows


def _address(subnet: str, number: int) -> str:
    """Return the address at offset `number` in a subnet."""
    first = [int(part) for part in subnet.partition("/")[0].split(".")]
    value = int.from_bytes(bytes(first), "big") + number
    return ".".join(map(str, value.to_bytes(4, "big")))


def main() -> None:
    """Run the measurements and print the result as JSON."""
    plan = msgspec.json.decode(sys.argv[1], type=Plan)
    with tempfile.TemporaryDirectory() as directory:

        async def run() -> Result:
            return await Bench(plan, Path(directory)).run()

        print(json.dumps(msgspec.to_builtins(uvloop.run(run()))), flush=True)


if __name__ == "__main__":
    main()
