"""The network between simulated processes, with latency and faults.

Faults apply to one direction of a link between two machines. Callers get the same errors as from
the real transport (`skep.rpc`): UNAVAILABLE if nothing was delivered, UNKNOWN if the response was
lost, and DEADLINE_EXCEEDED on timeout. A handler is canceled when its caller is gone.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import TypeVar

from skep.domain.identity import current_caller
from skep.errors import CallError, Code, StreamBroken, connection_error
from skep.rpc.errors import as_call_error
from skep.runtime.env import Channel, Listener, Service, Stream
from tests.sim.database.repeated_frames import FrameReplayer
from tests.sim.environment.connection import Connection, End, Goodbye, IncarnationDead
from tests.sim.environment.identities import SimIdentity, with_forwarder
from tests.sim.environment.loop import Owner, SimulatedLoop
from tests.sim.environment.trace import Trace

T = TypeVar("T")

LOCAL_DELAY_S = 0.00005
# A lost packet costs at least TCP's minimum retransmission timeout.
RETRANSMISSION_S = 0.2
# Interval between connection attempts while the peer does not respond.
CONNECT_RETRY_S = 0.25
FIRST_FREE_PORT = 40_000
# Wall-clock time at the start of a world.
EPOCH_NS = 1_700_000_000 * 10**9


@dataclass
class NetworkBehavior:
    """Network latencies and fault probabilities, drawn per seed."""

    mean_delay_s: float = 0.0005
    loss: float = 0.0
    keepalive_s: float = 10.0
    window: int = 16


@dataclass
class _Binding:
    """An address that a process is listening on."""

    owner: Owner
    machine: str
    service: Service
    handlers: dict[asyncio.Task[None], None] = field(default_factory=dict)


class SimNetwork:
    """Implements `tests.sim.environment.connection.Conditions`."""

    def __init__(self, loop: SimulatedLoop, rng: Random, trace: Trace) -> None:
        self.behavior = NetworkBehavior()
        self.slowness: dict[tuple[str, str], float] = {}
        self.problems: list[str] = []
        self.echoes: FrameReplayer | None = None
        self._loop = loop
        self._rng = rng
        self._trace = trace
        self._cuts: set[tuple[str, str]] = set()
        self._powered_off: set[str] = set()
        self._bindings: dict[str, _Binding] = {}
        self._homes: dict[str, str] = {}
        self._connections: dict[Connection, None] = {}
        self._identities: dict[str, SimIdentity] = {}
        self._serial = 0
        self._next_port = FIRST_FREE_PORT

    def identity(self, machine: str) -> SimIdentity:
        """Return the identity that a machine's processes present."""
        return self._identities.setdefault(machine, SimIdentity(machine))

    # ---------------------------------------------------------------- conditions for connections

    def now(self) -> float:
        return self._loop.virtual_now

    def delay_s(self, source: str, target: str) -> float:
        if source == target:
            return LOCAL_DELAY_S * (1.0 + self._rng.random())
        mean_s = self.behavior.mean_delay_s * self.slowness.get((source, target), 1.0)
        delay_s = self._rng.expovariate(1.0 / mean_s) + 0.2 * mean_s
        if self._rng.random() < self.behavior.loss:
            delay_s += RETRANSMISSION_S * (1.0 + self._rng.expovariate(1.0))
        return delay_s

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cuts

    def is_troubled(self, machines: Collection[str]) -> bool:
        """Return whether any link between these machines is cut or slow."""
        faulty_links = self._cuts | self.slowness.keys()
        return any(a in machines and b in machines for a, b in faulty_links)

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        # Use a fresh context, because a packet in flight outlives its sender.
        loop = self._loop
        loop.call_at(loop.virtual_now + delay_s, callback, context=contextvars.Context())

    def keepalive_s(self) -> float:
        return self.behavior.keepalive_s * self._rng.uniform(0.5, 1.5)

    def echo(self, connection: str, way: tuple[str, str], frame: bytes) -> bytes | None:
        return None if self.echoes is None else self.echoes.of(connection, way, frame)

    def note(self, text: str) -> None:
        self._trace.note("net", text)

    def ended(self, connection: Connection) -> None:
        if connection.is_over:
            self._connections.pop(connection, None)

    # ---------------------------------------------------------------------------------- faults

    def cut(self, source: str, target: str) -> None:
        """Cut the link from `source` to `target`. Each end of a connection times out
        independently.
        """
        self._cuts.add((source, target))
        for connection in self._connections:
            if connection.joins(source, target):
                for end in connection.ends:
                    self._start_keepalive_timer(connection, end)

    def heal(self, source: str, target: str) -> None:
        """Restore a link, and deliver the held frames first."""
        self._cuts.discard((source, target))
        for connection in tuple(self._connections):
            if connection.joins(source, target):
                connection.healed()

    def heal_all(self) -> None:
        """Remove all cuts and slow links."""
        self.slowness.clear()
        for source, target in sorted(self._cuts):
            self.heal(source, target)

    def reset(self, a: str, b: str) -> None:
        """Reset every connection between two machines. Either end may notice late."""
        for connection in tuple(self._connections):
            if connection.joins(a, b):
                for end in connection.ends:
                    is_late = self._rng.random() < 0.25
                    delay_s = self.keepalive_s() if is_late else self.delay_s(a, b)
                    self.after(delay_s, lambda end=end: end.fail("connection reset"))  # type: ignore[misc]

    def process_died(self, owner: Owner, *, is_power_lost: bool) -> None:
        """Close a dead process's connections. Its kernel notifies peers, unless the machine lost
        power.
        """
        for address in [a for a, binding in self._bindings.items() if binding.owner is owner]:
            del self._bindings[address]
        for connection in tuple(self._connections):
            for end, other in (connection.ends, connection.ends[::-1]):
                if end.owner is owner:
                    delay_s = self.delay_s(end.machine, other.machine)
                    if is_power_lost or self.is_cut(end.machine, other.machine):
                        delay_s = self.keepalive_s()
                    self.after(delay_s, lambda other=other: other.fail("the other side died"))  # type: ignore[misc]
            self.ended(connection)

    def power(self, machine: str, *, is_on: bool) -> None:
        """Power a machine on or off. While it is off, connection attempts get no response at
        all.
        """
        (self._powered_off.discard if is_on else self._powered_off.add)(machine)

    def _start_keepalive_timer(self, connection: Connection, end: End) -> None:
        a, b = connection.client.machine, connection.server.machine

        def time_out() -> None:
            if self.is_cut(a, b) or self.is_cut(b, a):
                end.fail("keepalive timed out")

        self.after(self.keepalive_s(), time_out)

    # ----------------------------------------------------------------- operations for transports

    def bind(self, address: str, machine: str, owner: Owner, service: Service) -> str:
        """Listen on an address. Port 0 picks a free port. Raises `OSError` if the address is in
        use.
        """
        host, _, port = address.rpartition(":")
        if port == "0" and not address.startswith("unix:"):
            address, self._next_port = f"{host}:{self._next_port}", self._next_port + 1
        key = _key(machine, address)
        if key in self._bindings:
            raise OSError(f"cannot listen on {address}: in use")
        self._bindings[key] = _Binding(owner, machine, service)
        self._homes[key] = machine
        return address

    def unbind(self, machine: str, address: str) -> None:
        """Stop serving an address, and break its connections."""
        binding = self._bindings.pop(_key(machine, address), None)
        if binding is not None:
            for task in binding.handlers:
                task.cancel()

    async def connect(
        self, machine: str, owner: Owner, address: str, method: str, *, is_call: bool
    ) -> Connection:
        """Connect to an address, and start the remote handler. May block forever.

        Raises:
            CallError: Nothing is listening on the address.
        """
        key = _key(machine, address)
        while True:
            home = self._homes.get(key, machine)
            await asyncio.sleep(self.delay_s(machine, home))
            if not (
                home in self._powered_off
                or self.is_cut(machine, home)
                or self.is_cut(home, machine)
            ):
                break
            await asyncio.sleep(CONNECT_RETRY_S)
        binding = self._bindings.get(key)
        if binding is None or binding.owner.is_dead:
            raise connection_error(Code.UNAVAILABLE, address, "failed to connect: refused")
        self._serial += 1
        client = End(owner.name, machine, owner, address)
        server = End(binding.owner.name, binding.machine, binding.owner, owner.name)
        name = f"#{self._serial}:{method.rpartition('/')[2]}"
        connection = Connection(name, self, client, server, self.behavior.window)
        self._connections[connection] = None
        self._trace.note("net", f"{name} {client.name} connects to {server.name}")
        context = binding.owner.context()
        wall_ns = EPOCH_NS + int(self._loop.time() * 1e9)
        caller = self.identity(machine).caller(method, wall_ns)
        context.run(current_caller.set, with_forwarder(caller, method))
        self._serve(binding, connection, method, context, is_call=is_call)
        return connection

    def _serve(
        self,
        binding: _Binding,
        connection: Connection,
        method: str,
        context: contextvars.Context,
        *,
        is_call: bool,
    ) -> None:
        """Start the handler in the serving process."""
        task: asyncio.Task[None] = self._loop.create_task(
            self._handle(binding.service, method, connection, is_call=is_call),
            name=f"{binding.owner.name}/serve {method}",
            context=context,
        )
        binding.handlers[task] = None
        task.add_done_callback(
            lambda done: binding.handlers.pop(done, None), context=contextvars.Context()
        )

        def lost() -> None:
            # gRPC cancels a handler when its caller is gone. The handler may see the stream end
            # first.
            delay_s = 0.0 if self._rng.random() < 0.5 else self._rng.uniform(0.0, 0.05)
            self.after(delay_s, lambda: _cancel(task))

        connection.server.on_lost = lost

    async def _handle(
        self, service: Service, method: str, connection: Connection, *, is_call: bool
    ) -> None:
        end = connection.server
        goodbye = Goodbye()
        try:
            if service.authenticate is not None:
                await service.authenticate()
            if service.authorize is not None:
                service.authorize(method)
            if is_call:
                await _handle_call(service, method, end)
            else:
                await _find(service.streams, method)(end)
        except asyncio.CancelledError:
            self._abort(connection)
            raise
        except StreamBroken:
            if is_call:
                goodbye = Goodbye(CallError(Code.UNAVAILABLE, "a stream broke"))
        except Exception as error:
            call_error = as_call_error(error)
            if call_error.code is Code.INTERNAL:
                self.problems.append(f"{end.name}: handler of {method} raised {error!r}")
            goodbye = Goodbye(call_error)
        end.say_goodbye(goodbye)

    def _abort(self, connection: Connection) -> None:
        """Break the stream of a canceled handler, without reporting a reason to the caller."""
        client, server = connection.ends
        server.on_lost = None
        server.fail("cancelled here")
        delay_s = self.delay_s(server.machine, client.machine)
        self.after(delay_s, lambda: client.fail("cancelled by the other side"))

    def lost_call(self, connection: Connection | None, reason: str, *, is_late: bool) -> CallError:
        """Return the error for a call that got no response.

        UNKNOWN is always correct, because the request may still arrive after the caller has given
        up.
        """
        if connection is None and self._rng.random() < 0.5:
            return CallError(Code.UNAVAILABLE, reason)
        return CallError(Code.DEADLINE_EXCEEDED if is_late else Code.UNKNOWN, reason)


def _key(machine: str, address: str) -> str:
    """Return the binding key of an address. Unix sockets are scoped to their machine."""
    return f"{machine}|{address}" if address.startswith("unix:") else address


def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()


def _find(handlers: Mapping[str, T], method: str) -> T:
    if method not in handlers:
        raise CallError(Code.UNIMPLEMENTED, f"no such method: {method}")
    return handlers[method]


async def _handle_call(service: Service, method: str, end: End) -> None:
    request = await end.receive()
    if request is not None:
        response = await _find(service.calls, method)(request)
        assert isinstance(response, bytes), (method, type(response))
        await end.send(response)


class SimTransport:
    """One process's `skep.runtime.env.Transport`."""

    def __init__(self, network: SimNetwork, machine: str, owner: Owner) -> None:
        self._network = network
        self._machine = machine
        self._owner = owner

    async def listen(self, address: str, service: Service) -> Listener:
        self._check_alive()
        bound = self._network.bind(address, self._machine, self._owner, service)
        return _SimListener(self._network, self._machine, bound)

    def channel(self, address: str) -> Channel:
        self._check_alive()
        return _SimChannel(self._network, self._machine, self._owner, address)

    def _check_alive(self) -> None:
        if self._owner.is_dead:
            raise IncarnationDead(self._owner.name)


class _SimListener:
    def __init__(self, network: SimNetwork, machine: str, address: str) -> None:
        self._network = network
        self._machine = machine
        self.address = address

    async def close(self) -> None:
        self._network.unbind(self._machine, self.address)


class _SimChannel:
    def __init__(self, network: SimNetwork, machine: str, owner: Owner, address: str) -> None:
        self._network = network
        self._machine = machine
        self._owner = owner
        self._address = address
        self._open: dict[End, None] = {}

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        connection: Connection | None = None
        try:
            async with asyncio.timeout(deadline_s):
                connection = await self._connect(method, is_call=True)
                await connection.client.send(request)
                response = await connection.client.receive()
        except TimeoutError:
            raise self._network.lost_call(connection, "deadline exceeded", is_late=True) from None
        except StreamBroken as error:
            raise self._network.lost_call(connection, str(error), is_late=False) from None
        finally:
            if connection is not None:
                connection.client.say_goodbye(Goodbye())
        if response is None:
            raise connection_error(Code.UNKNOWN, self._address, "closed without an answer")
        return response

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        try:
            async with asyncio.timeout(deadline_s):
                connection = await self._connect(method, is_call=False)
        except TimeoutError:
            raise connection_error(Code.UNAVAILABLE, self._address, "not responding") from None
        return connection.client

    async def close(self) -> None:
        for end in tuple(self._open):
            end.say_goodbye(Goodbye())
        self._open.clear()

    async def _connect(self, method: str, *, is_call: bool) -> Connection:
        connection = await self._network.connect(
            self._machine, self._owner, self._address, method, is_call=is_call
        )
        for end in [end for end in self._open if end.is_gone]:
            del self._open[end]
        self._open[connection.client] = None
        return connection
