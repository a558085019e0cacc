"""A test cluster for netproxies, with in-memory managers and real sockets on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
import random
import socket
import struct
import tempfile
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable
from pathlib import Path
from typing import Any

import uvloop

from skep.api import codec
from skep.domain.base import ClusterId, NodeId, ServiceId, TaskId
from skep.domain.identity import Role
from skep.domain.messages.endpoints import (
    Diagnosis,
    Endpoint,
    EndpointUpdate,
    NetproxyApplied,
    NetproxyMessage,
    NetworkQuery,
    NodeEntry,
    RouterFiles,
    ServiceEndpoints,
)
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
)
from skep.domain.spec.service import Balance, Port
from skep.errors import CallError, Code, StreamBroken
from skep.identity.adapters.credentials import Credentials
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.endpoint_watcher.actor import EndpointWatcher, Identity, Progress, make_mailbox
from skep.netproxy.endpoint_watcher.core.selector import KEEPALIVE_S
from skep.netproxy.network.departures import DepartureWatcher
from skep.netproxy.paths.monitor import PathMonitor
from skep.netproxy.relay.adapters.plane import RelayPlane
from skep.netproxy.relay.adapters.pool import Relay, RelayConfig
from skep.netproxy.relay.core.counts import Counts, Totals
from skep.runtime.env import (
    Env,
    File,
    Listener,
    LoopClock,
    LoopSpawn,
    Monotonic,
    RandomIds,
    Reader,
    Service,
)
from skep.runtime.supervisor import Child, Supervisor
from tests.support.identities import Identities
from tests.support.settings import IS_LONG

CLUSTER = ClusterId("cluster")
PORT = 18080
TARGET = 8080
DEADLINE_S = 60.0
# Maximum age of a relay's reported state.
REPORT_PERIOD_S = 0.02

BOTH_LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
}
# netproxy runs on uvloop. By default only the relayed TCP tests cover `--loop asyncio`; `make test
# SUITE=fuzz` covers it everywhere else.
LOOPS = tuple(BOTH_LOOPS) if IS_LONG else ("uvloop",)

_numbers = itertools.count(1)


def fresh_host() -> str:
    """Return an unused loopback address."""
    number = next(_numbers)
    block, page = 160 + os.getpid() % 64, os.getpid() // 64 % 128 * 2 + number // 250
    return f"127.{block}.{page}.{number % 250 + 1}"


@functools.cache
def _identities() -> tuple[tempfile.TemporaryDirectory[str], Identities]:
    directory = tempfile.TemporaryDirectory()
    return directory, Identities(Path(directory.name), CLUSTER)


def new_credentials(
    node_id: str, role: Role = Role.WORKER, lifetime_s: float | None = None
) -> Credentials:
    """Issue new credentials from the test cluster's CA."""
    return _identities()[1].credentials(role, node_id, lifetime_s)


@functools.cache
def credentials(node_id: str, role: Role = Role.WORKER) -> Credentials:
    """Return a node's credentials, which stay the same across restarts."""
    return new_credentials(node_id, role)


def run(loop_name: str, work: Coroutine[Any, Any, Any]) -> None:
    """Run a coroutine on the named kind of event loop, and fail if it leaks anything."""
    with asyncio.Runner(loop_factory=BOTH_LOOPS[loop_name]) as runner:
        errors: list[str] = []
        runner.get_loop().set_exception_handler(lambda _, context: errors.append(repr(context)))
        try:
            runner.run(work)
        except BaseException:
            # A failed test may leave things open, which could keep uvloop from closing.
            warnings.simplefilter("ignore", ResourceWarning)
            raise
        assert not errors, errors


async def eventually(condition: Callable[[], object], timeout_s: float = DEADLINE_S) -> None:
    """Poll until `condition` holds."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    while not condition():
        assert asyncio.get_running_loop().time() < deadline, "timed out waiting for the condition"
        await asyncio.sleep(0.002)


# ---------------------------------------------------------------------------------- the managers


class MemoryStream:
    """One end of an in-memory stream."""

    def __init__(
        self, peer: str, inbox: asyncio.Queue[bytes | None], outbox: asyncio.Queue[bytes | None]
    ) -> None:
        self.peer = peer
        self.certificate = b""
        self._inbox = inbox
        self._outbox = outbox
        self._is_closed = False

    async def send(self, frame: bytes) -> None:
        if self._is_closed:
            raise StreamBroken("closed")
        await self._outbox.put(frame)

    async def receive(self) -> bytes | None:
        return await self._inbox.get()

    async def until_read(self) -> None:
        """Wait until the other end has received everything that was sent."""
        await eventually(self._outbox.empty)

    async def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._outbox.put_nowait(None)


class WatchSession:
    """The manager's end of one stream. It records a netproxy's messages and sends updates."""

    def __init__(self, stream: MemoryStream) -> None:
        self.stream = stream
        self.hello = self.version = 0
        self.node_id = ""
        self.applied: list[NetproxyApplied] = []
        self.is_closed = False

    async def send(self, *updates: EndpointUpdate) -> None:
        for update in updates:
            self.version = update.version
            await self.stream.send(codec.encode(update))

    async def wait_for_ack(self, version: int) -> None:
        await eventually(lambda: any(a.version >= version for a in self.applied))


class FakeManager:
    """A fake manager that records the messages of all netproxies."""

    def __init__(self) -> None:
        self.conversations: list[WatchSession] = []
        self.is_up = True
        self.greeting: Callable[[WatchSession], Awaitable[None]] | None = None

    async def serve(self, stream: MemoryStream) -> None:
        conversation = WatchSession(stream)
        while (frame := await stream.receive()) is not None:
            message = codec.decode(NetproxyMessage, frame)
            if message.follow is not None:
                conversation.hello = conversation.version = message.follow.applied_version
                conversation.node_id = message.follow.node_id
                self.conversations.append(conversation)
                if self.greeting is not None:
                    await self.greeting(conversation)
            if message.applied is not None:
                conversation.applied.append(message.applied)
        conversation.is_closed = True

    async def keep_alive(self) -> None:
        """Send keepalives, as a real manager does.

        Otherwise, on a busy machine, a netproxy could disconnect while another node is applying
        changes.
        """
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            for conversation in self.conversations:
                if not conversation.is_closed:
                    await conversation.send(
                        EndpointUpdate(
                            from_version=conversation.version, version=conversation.version
                        )
                    )

    async def wait_for_watcher(self, node_id: str, number: int = 0) -> WatchSession:
        """Wait for the `number`-th stream of a node and return it."""

        def sessions() -> list[WatchSession]:
            return [c for c in self.conversations if c.node_id == node_id]

        await eventually(lambda: len(sessions()) > number)
        return sessions()[number]


class MemoryTransport:
    """Channels to fake managers, by address."""

    def __init__(self, managers: dict[str, FakeManager]) -> None:
        self._managers = managers
        self._tasks: set[asyncio.Task[None]] = set()

    async def listen(self, address: str, service: Service) -> Listener:
        raise NotImplementedError

    def channel(self, address: str) -> MemoryChannel:
        return MemoryChannel(self, address)

    def connect(self, address: str) -> MemoryStream:
        manager = self._managers.get(address)
        if manager is None or not manager.is_up:
            raise CallError(Code.UNAVAILABLE, f"{address} does not answer")
        up: asyncio.Queue[bytes | None] = asyncio.Queue()
        down: asyncio.Queue[bytes | None] = asyncio.Queue()
        task = asyncio.create_task(manager.serve(MemoryStream("netproxy", up, down)))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return MemoryStream(address, down, up)


class MemoryChannel:
    def __init__(self, transport: MemoryTransport, address: str) -> None:
        self._transport = transport
        self._address = address

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        raise NotImplementedError

    async def open(self, method: str, *, deadline_s: float) -> MemoryStream:
        assert method == "skep.v1.Endpoints/Follow"
        return self._transport.connect(self._address)

    async def close(self) -> None:
        pass


class MemoryDisk:
    """In-memory files that outlive the netproxy that wrote them."""

    directory = "memory"

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}

    def open(self, path: str) -> File:
        raise NotImplementedError

    def read(self, path: str) -> bytes | None:
        return self.files.get(path)

    def reader(self, path: str) -> Reader | None:
        raise NotImplementedError

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        raise NotImplementedError

    def quarantine_file(self, path: str, reason: str) -> None:
        self.files[f".unreadable/{path}"] = self.files.pop(path)

    async def discard(self, path: str) -> None:
        raise NotImplementedError

    async def free_bytes(self) -> int:
        raise NotImplementedError

    async def replace(self, path: str, data: bytes) -> None:
        self.files[path] = data

    def remove(self, path: str) -> None:
        self.files.pop(path, None)

    def list(self, path: str) -> tuple[str, ...]:
        return tuple(sorted(self.files))


class SkippingClock(LoopClock):
    """The event loop's clock, with the ability to skip ahead."""

    def __init__(self) -> None:
        self._skipped_s = 0.0
        self._skip = asyncio.Event()

    def now(self) -> Monotonic:
        return Monotonic(super().now() + self._skipped_s)

    async def sleep(self, delay_s: float) -> None:
        deadline = self.now() + delay_s
        while (remaining_s := deadline - self.now()) > 0.0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(remaining_s):
                    await self._skip.wait()

    def skip(self, seconds: float) -> None:
        """Advance the clock and wake up the sleepers that are due."""
        self._skipped_s += seconds
        self._skip.set()
        self._skip = asyncio.Event()


def make_env(transport: MemoryTransport, disk: MemoryDisk, clock: LoopClock | None = None) -> Env:
    rng = random.Random(1)
    return Env(
        node="n",
        clock=clock or LoopClock(),
        rng=rng,
        ids=RandomIds(rng),
        tasks=LoopSpawn(),
        transport=transport,
        disk=disk,
    )


# --------------------------------------------------------------------------------- the netproxies


class Netproxy:
    """An in-process netproxy of a test cluster, with a dedicated loopback address."""

    def __init__(
        self,
        node_id: str,
        managers: dict[str, FakeManager] | None = None,
        disk: MemoryDisk | None = None,
        host: str | None = None,
        workers: int = 1,
    ) -> None:
        self.node_id = NodeId(node_id)
        self.host = host or fresh_host()
        self.managers = managers or {}
        self.disk = disk or MemoryDisk()
        self.progress = Progress()
        self.clock = SkippingClock()
        env = self.env = make_env(MemoryTransport(self.managers), self.disk, self.clock)
        config = RelayConfig(
            node_id=self.node_id,
            host=self.host,
            connection_limit=10_000,
            workers=workers,
            report_period_s=REPORT_PERIOD_S,
        )
        self.relay = Relay(env, config)
        self.plane = RelayPlane(self.relay, 32, 1, 5300)
        self.traffic = self.relay.totals
        self.escalated: list[BaseException] = []
        self.mailbox = mailbox = make_mailbox()
        identity = Identity(CLUSTER, self.node_id, tuple(self.managers) or ("none:1",))
        self.supervisor = Supervisor(
            env,
            "netproxy",
            (
                Child(
                    "follow",
                    mailbox,
                    lambda: EndpointWatcher(env, mailbox, identity, self, self.progress),
                ),
            ),
            self.escalated.append,
        )

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        return await self.plane.apply(snapshot)

    @functools.cached_property
    def paths(self) -> PathMonitor:
        return PathMonitor(self.env, NodeId("unused"))

    @functools.cached_property
    def departures(self) -> DepartureWatcher:
        return DepartureWatcher(self.env, self.plane, lambda node_id: 0.0, asyncio.Lock())

    def set_lost_nodes(self, node_ids: Collection[NodeId] | None) -> None:
        """Do nothing, because no node in this cluster is ever unreachable."""

    def route(self, files: RouterFiles) -> None:
        """Do nothing, because this cluster has no router."""

    async def diagnose(self, question: NetworkQuery) -> Diagnosis:
        return Diagnosis(
            query_id=question.id,
            node_id=self.node_id,
            plane="relay",
            details=(f"asked {question.id}",),
        )

    @property
    def entry(self) -> NodeEntry:
        return NodeEntry(node_id=self.node_id)

    async def __aenter__(self) -> Netproxy:
        self.supervisor.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.supervisor.stop()
        await self.relay.close(0.0)
        assert self.escalated == []

    def ingress(self) -> tuple[str, int]:
        return self.host, PORT


# ------------------------------------------------------------------------------------- the tasks


class FakeTask:
    """A task: a TCP server on its own address that records its clients."""

    def __init__(self, task_id: str, node_id: str) -> None:
        self.endpoint = Endpoint(
            task_id=TaskId(task_id), node_id=NodeId(node_id), address=fresh_host()
        )
        self.name = task_id
        self.peers: list[str] = []
        self._server: asyncio.Server | None = None
        self._behavior: Callable[..., Awaitable[None]] = self.send_name_then_echo
        self._writers: set[asyncio.StreamWriter] = set()

    async def start(
        self, behavior: Callable[..., Awaitable[None]] | None = None, backlog: int = 1024
    ) -> FakeTask:
        self._behavior = behavior or self._behavior
        self._server = await asyncio.start_server(
            self._serve, self.endpoint.address, TARGET, backlog=backlog, limit=65536
        )
        return self

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            for writer in tuple(self._writers):
                writer.close()
            await eventually(lambda: not self._writers)
            self._server = None

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # uvloop has no peer name for a client that is already gone.
        self.peers.append((writer.get_extra_info("peername") or ("gone",))[0])
        self._writers.add(writer)
        try:
            with contextlib.suppress(ConnectionError):
                await self._behavior(reader, writer)
        finally:
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()
            self._writers.discard(writer)

    async def send_name_then_echo(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        writer.write(self.name.encode() + b"\n")
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


def web_counts(totals: Totals) -> Counts:
    """Return the counters for the published port of the "web" service."""
    return totals.services.get(("web", "ingress")) or Counts("web", "ingress")


def service(
    *tasks: FakeTask,
    name: str = "web",
    balance: Balance = Balance.ROUND_ROBIN,
    published: int = PORT,
) -> ServiceEndpoints:
    return ServiceEndpoints(
        service_id=ServiceId(f"id-{name}"),
        name=name,
        ports=(Port(target=TARGET, published=published, balance=balance),),
        endpoints=tuple(task.endpoint for task in tasks),
    )


def full_snapshot(
    version: int,
    *services: ServiceEndpoints,
    nodes: tuple[Netproxy, ...] = (),
    entries: tuple[NodeEntry, ...] = (),
) -> EndpointUpdate:
    return EndpointUpdate(
        from_version=0,
        version=version,
        is_complete=True,
        services=services,
        nodes=(*(node.entry for node in nodes), *entries),
    )


@contextlib.asynccontextmanager
async def cluster(*names: str) -> AsyncIterator[tuple[FakeManager, list[Netproxy]]]:
    """Start a manager and netproxies that watch it."""
    manager = FakeManager()
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(asyncio.create_task(manager.keep_alive()).cancel)
        nodes = [
            await stack.enter_async_context(Netproxy(name, {"manager:1": manager}))
            for name in names
        ]
        yield manager, nodes


async def publish(manager: FakeManager, nodes: list[Netproxy], update: EndpointUpdate) -> None:
    """Send an update to all nodes and wait until each has applied it."""
    for node in nodes:
        conversation = await manager.wait_for_watcher(node.node_id)
        await conversation.send(update)
        await conversation.wait_for_ack(update.version)


# ------------------------------------------------------------------------------------ the clients


async def request_name(address: tuple[str, int]) -> str:
    """Connect and return the name of the responding task, or "" if the connection was reset."""
    try:
        async with asyncio.timeout(DEADLINE_S):
            reader, writer = await asyncio.open_connection(*address)
            try:
                return (await reader.readline()).decode().strip()
            finally:
                writer.close()
                with contextlib.suppress(ConnectionError):
                    await writer.wait_closed()
    except ConnectionError:
        return ""


def reset_on_close(writer: asyncio.StreamWriter) -> None:
    """Make closing send an RST, as the kernel does for a process killed with unread data."""
    sock = writer.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
