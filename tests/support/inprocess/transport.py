"""The client's side of an in-process cluster: its clock, and a transport with fault injection.

The client runs on an ordinary event loop. The cluster runs only while the client calls it or
sleeps, so its state does not change between two statements of a test. It settles after each write,
so that what the client reads next does not depend on a race.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar, get_type_hints

import msgspec

from skep.api import codec
from skep.domain.base import Struct
from skep.errors import NEEDS_IDENTITY, CallError, Code, StreamBroken, connection_error
from skep.runtime.env import (
    Channel,
    Listener,
    LoopSpawn,
    Monotonic,
    RandomIds,
    Service,
    Stream,
    Timer,
    WallNs,
)

if TYPE_CHECKING:
    from tests.support.inprocess.cluster import InProcessCluster

T = TypeVar("T")
R = TypeVar("R", bound=Struct)


class VirtualClock:
    """A `Clock` that shows the cluster's time. Sleeping runs the cluster instead of waiting."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self._cluster = cluster
        self._wake_times: list[float] = []

    def now(self) -> Monotonic:
        return Monotonic(self._cluster.now())

    def wall(self) -> WallNs:
        return WallNs(self._cluster.wall_ns())

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        # Only servers in front of the client set timers, and those guard real connections.
        return asyncio.get_running_loop().call_later(when - self.now(), callback)

    async def sleep(self, delay_s: float) -> None:
        wake_time = self.now() + delay_s
        self._wake_times.append(wake_time)
        try:
            await asyncio.sleep(0)
            # Concurrent sleepers wake in order. They may be on different loops, so this polls.
            while min(self._wake_times) < wake_time:  # noqa: ASYNC110
                await asyncio.sleep(0)
            self._cluster.advance(wake_time - self.now())
        finally:
            self._wake_times.remove(wake_time)

    async def within(self, deadline_s: float, awaitable: Awaitable[T]) -> T:
        return await awaitable


class ClientStream:
    """The client's end of a stream. Tests can add frames to it, or break it."""

    peer = "manager"
    certificate = b""

    def __init__(self, cluster: InProcessCluster, upstream: Stream | None) -> None:
        self.sent: list[bytes] = []
        self.is_closed = False
        self.hides_cancel = False
        """Whether a canceled `receive` raises StreamBroken, as gRPC's sometimes does."""
        self._cluster = cluster
        self._upstream = upstream
        self._loop = asyncio.get_running_loop()
        self._frames: asyncio.Queue[bytes | Exception | None] = asyncio.Queue()

    @property
    def is_idle(self) -> bool:
        """Whether `receive` would have to wait."""
        return self._frames.empty()

    def inject(self, item: Struct | bytes | Exception | None) -> None:
        """Deliver a message, a raw frame, an error, or the end of the stream (None)."""
        frame = codec.encode(item) if isinstance(item, Struct) else item
        with contextlib.suppress(RuntimeError):  # The client's loop may be closed.
            self._loop.call_soon_threadsafe(self._frames.put_nowait, frame)

    def cut(self) -> None:
        """Break the connection."""
        self.inject(StreamBroken("connection reset"))

    async def send(self, frame: bytes) -> None:
        self.sent.append(frame)
        if self._upstream is not None:
            self._cluster.run(self._upstream.send(frame))
            self._cluster.settle()

    async def receive(self) -> bytes | None:
        try:
            frame = await self._frames.get()
        except asyncio.CancelledError:
            if self.hides_cancel:
                raise StreamBroken("closed locally") from None
            raise
        if isinstance(frame, Exception):
            raise frame
        return frame

    async def close(self) -> None:
        self.is_closed = True
        self._frames.put_nowait(None)
        if self._upstream is not None and self._cluster.is_running:
            self._cluster.run(self._upstream.close())

    async def relay(self) -> None:
        """Pass on the manager's frames. Runs on the cluster's loop."""
        assert self._upstream is not None
        try:
            while (frame := await self._upstream.receive()) is not None:
                self.inject(frame)
        except (CallError, StreamBroken) as error:
            self.inject(error)
        else:
            self.inject(None)


class FaultyTransport:
    """A `Transport` to the cluster. Faults are set by address, and hooks by short method name."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.down: set[str] = set()
        """Addresses that refuse connections."""
        self.hung: set[str] = set()
        """Addresses that never respond."""
        self.losing: set[str] = set()
        """Addresses that handle a call and then lose the response."""
        self.leaderless: dict[str, CallError] = {}
        """Addresses that fail calls that need a leader, with the error message."""
        self.needs_identity: set[str] = set()
        """Addresses that require a client certificate."""
        self.calls: list[tuple[str, str, bytes]] = []
        """Every attempted call, as (address, full method name, request)."""
        self.streams: list[ClientStream] = []
        self._cluster = cluster
        self._hooks: dict[str, Callable[[bytes], Struct | None]] = {}
        self._editors: dict[str, Callable[[bytes], Struct]] = {}
        self._stubs: dict[str, tuple[Struct, ...]] = {}

    def intercept(self, method: str, hook: Callable[[Any], Struct | None]) -> None:
        """Pass each request of a method to `hook`, decoded as the type of its parameter.

        The hook returns a response, raises CallError, or returns None to let the manager respond.
        A method has one hook; setting another replaces it.
        """
        (parameter,) = inspect.signature(hook).parameters
        request_type = get_type_hints(hook)[parameter]
        self._hooks[method] = lambda data: hook(codec.decode(request_type, data))

    def before(self, method: str, action: Callable[[], object]) -> None:
        """Run `action` before the manager handles each call of a method."""

        def hook(_: bytes) -> None:
            action()

        self._hooks[method] = hook

    def respond(self, method: str, response: Struct | CallError) -> None:
        """Respond to every call of a method with this message or error."""

        def hook(_: bytes) -> Struct:
            if isinstance(response, CallError):
                raise response
            return response

        self._hooks[method] = hook

    def edit(self, method: str, response_type: type[R], change: Callable[[R], R]) -> None:
        """Modify each of the manager's responses to a method."""
        self._editors[method] = lambda data: change(codec.decode(response_type, data))

    def stub(self, method: str, *messages: Struct) -> None:
        """Detach new streams of a method from the manager; they get only injected messages."""
        self._stubs[method] = messages

    def restore(self, method: str) -> None:
        """Remove the hook, the editor and the stub of a method."""
        for by_method in (self._hooks, self._editors, self._stubs):
            by_method.pop(method, None)

    async def stream(self, number: int) -> ClientStream:
        """Wait until the client has sent its request on the stream with this index."""
        while len(self.streams) <= number or not self.streams[number].sent:  # noqa: ASYNC110
            await asyncio.sleep(0)
        return self.streams[number]

    def methods(self) -> list[str]:
        """Return the short method names of all attempted calls, in order."""
        return [_short_name(method) for _, method, _ in self.calls]

    def requests(self, method: str, request_type: type[R]) -> list[R]:
        """Return the requests of all attempted calls of a method, in order."""
        calls = (data for _, name, data in self.calls if _short_name(name) == method)
        return [codec.decode(request_type, data) for data in calls]

    async def listen(self, address: str, service: Service) -> Listener:
        raise NotImplementedError

    def channel(self, address: str) -> Channel:
        return _Channel(self, address)

    def call(self, address: str, method: str, request: bytes, deadline_s: float) -> bytes:
        """Make one call, subject to the faults and hooks."""
        self.calls.append((address, method, request))
        self._check_up(address)
        if address in self.needs_identity:
            details = {NEEDS_IDENTITY: "true"}
            raise connection_error(
                Code.UNAVAILABLE, address, "the server requires a client certificate", details
            )
        if address in self.hung:
            self._cluster.advance(deadline_s)
            raise connection_error(Code.DEADLINE_EXCEEDED, address, "deadline exceeded")
        if address in self.leaderless and _needs_leader(method, request):
            raise self.leaderless[address]
        hook = self._hooks.get(_short_name(method))
        if hook is not None and (injected := hook(request)) is not None:
            return codec.encode(injected)
        channel = self._cluster.channel(address)
        version = self._cluster.version
        response = self._cluster.run(channel.call(method, request, deadline_s=deadline_s))
        if self._cluster.version != version:
            self._cluster.settle()
        if address in self.losing:
            raise connection_error(Code.UNKNOWN, address, "connection lost")
        editor = self._editors.get(_short_name(method))
        return response if editor is None else codec.encode(editor(response))

    def open(self, address: str, method: str, deadline_s: float) -> ClientStream:
        """Open one stream, subject to the faults."""
        self._check_up(address)
        cluster = self._cluster
        if _short_name(method) in self._stubs:
            stream = ClientStream(cluster, None)
            for message in self._stubs[_short_name(method)]:
                stream.inject(message)
        else:
            upstream = cluster.run(cluster.channel(address).open(method, deadline_s=deadline_s))
            stream = ClientStream(cluster, upstream)
            cluster.spawn(stream.relay())
        self.streams.append(stream)
        return stream

    def _check_up(self, address: str) -> None:
        if address in self.down:
            raise connection_error(Code.UNAVAILABLE, address, "failed to connect")


@dataclass
class _Channel:
    transport: FaultyTransport
    address: str

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        await asyncio.sleep(0)
        return self.transport.call(self.address, method, request, deadline_s)

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        return self.transport.open(self.address, method, deadline_s)

    async def close(self) -> None:
        pass


@dataclass
class InProcessEnv:
    """The `ClientEnv` to pass to `skep.client.connect`."""

    clock: VirtualClock
    ids: RandomIds
    transport: FaultyTransport
    tasks: LoopSpawn = field(default_factory=LoopSpawn)


def _short_name(method: str) -> str:
    return method.rpartition("/")[2]


def _needs_leader(method: str, request: bytes) -> bool:
    is_stale = msgspec.msgpack.decode(request).get("allow_stale", False)
    return _short_name(method) not in ("ListManagers", "GetClusterStatus") and not is_stale
