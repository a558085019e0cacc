"""Leader discovery, and forwarding of leader-only calls and streams.

A follower forwards such a call once and unchanged, including its request ID, so a client can call
any manager. Calls to the same manager share one connection, because a busy leader accepts
connections one at a time, which is much slower.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import partial

from skep.domain.base import NodeId
from skep.domain.identity import FORWARDED, current_caller
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.tasktext import error_text, reveal
from skep.errors import CallError, Code, Retryable, StreamBroken
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.rpc.pipeline import Pipelined
from skep.runtime.channel_pool import ChannelPool
from skep.runtime.env import CallHandler, Channel, Env, Stream, StreamHandler, Transport

READ_DEADLINE_S = 5.0
CONNECT_DEADLINE_S = 5.0
FORWARD_DEADLINE_S = 10.0

Relay = Callable[[Stream, Stream, bytes], Awaitable[None]]
"""Connects a client stream to a leader stream, and sends the client's first frame to the leader."""


def no_leader_error() -> CallError:
    """Return the error that a follower reports when the leader is unknown."""
    return CallError(Code.UNAVAILABLE, "the cluster currently has no leader")


class LeaderClient:
    """One manager's view of the leader, and its cached connections to all managers.

    `LeaderComponents` keeps the attributes up to date.

    Attributes:
        dispatcher: The dispatcher, or None if this manager is not the leader.
        elected_at_ns: The wall time at which this manager learned of the latest leader.
        links: The transport between managers.
        node_links: Creates a transport to the agents' peer ports.
        addresses_by_id: Each manager's control API address, by its node ID.
        link_addresses: Each manager's address on `links`, by its control API address.
    """

    def __init__(
        self, env: Env, *, is_leader: bool = False, dispatcher: Dispatcher | None = None
    ) -> None:
        self.is_leader = is_leader
        self.term = 0
        self.elected_at_ns = 0
        self.node_id: NodeId | None = None
        self.address: str | None = None
        self.managers: tuple[str, ...] = ()
        self.addresses_by_id: Mapping[str, str] = {}
        self.manager_ids: frozenset[str] = frozenset()
        self.link_addresses: Mapping[str, str] = {}
        self.dispatcher = dispatcher
        self.node_links: Callable[[], Transport] | None = None
        self.links: Transport | None = None
        # On the leader, returns the node IDs of the managers that do not respond to it.
        self.unreachable_managers: Callable[[], frozenset[str]] = frozenset
        # Returns the node IDs of the managers that do not vote yet.
        self.learners: Callable[[], frozenset[str]] = frozenset
        # The release of this manager and, on the leader, of each manager that has reported to it.
        self.releases: dict[str, str] = {}
        # Whether lego is installed here, and in the same way, which managers are missing it.
        self.has_lego: Callable[[], bool] = lambda: True
        self.lego_missing: dict[str, bool] = {}
        # On the leader, called with a manager's list of netproxies before it replaces the last one.
        self.on_netproxies: Callable[[NodeId, tuple[NetproxyProgress, ...]], None] | None = None
        self._env = env
        self._channels: dict[str, Channel] = {}
        self._pool = ChannelPool(env)
        self._pipelined = Pipelined(env.transport, env.clock, env.tasks)

    def list_managers(self) -> tuple[str, ...]:
        """Return the managers' control API addresses, starting with the leader's.

        Whoever needs a single address takes the first, because any other manager may be down.
        """
        return tuple(sorted(self.managers, key=lambda address: address != self.address))

    def awaits_nodes(self) -> bool:
        """Return whether this leader has yet to learn if any node is ahead of it."""
        return self.dispatcher is None or self.dispatcher.census.awaits_nodes()

    async def close(self) -> None:
        """Close all connections."""
        await self._pool.close()
        for channel in self._channels.values():
            await channel.close()

    def _channel(self, address: str) -> Channel:
        if address not in self._channels:
            link = partial(self._link, address)
            self._channels[address] = self._pipelined.channel(address, link)
        return self._channels[address]

    def _link(self, address: str) -> Channel | None:
        link_address = self.link_addresses.get(address)
        return (
            None if link_address is None or self.links is None else self.links.channel(link_address)
        )

    async def call(self, address: str, method: str, request: bytes, *, deadline_s: float) -> bytes:
        """Call the manager at a control API address. Raises CallError if the call fails."""
        return await self._channel(address).call(method, request, deadline_s=deadline_s)

    async def forward(
        self, method: str, request: bytes, *, deadline_s: float = FORWARD_DEADLINE_S
    ) -> bytes:
        """Forward a client's call to the leader.

        Raises:
            CallError: The call failed, or no other manager is known to be the leader.
        """
        caller = current_caller.get()
        # The new leader makes its own decisions about unattended changes.
        is_delegated = caller is not None and caller.delegation is not None
        if self.address is None or self.is_leader or is_delegated:
            raise no_leader_error()
        return await self.call(self.address, FORWARDED + method, request, deadline_s=deadline_s)

    def call_handlers(
        self, method: str, handle: CallHandler, *, deadline_s: float = FORWARD_DEADLINE_S
    ) -> dict[str, CallHandler]:
        """Return the handlers for a leader-only method.

        One handler is for clients. The other is for forwarded calls, which are never forwarded
        again.
        """

        async def handle_forwarded(request: bytes) -> bytes:
            if not self.is_leader:
                raise no_leader_error()
            return await handle(request)

        async def handle_direct(request: bytes) -> bytes:
            if self.is_leader:
                return await handle(request)
            return await self.forward(method, request, deadline_s=deadline_s)

        return {method: handle_direct, FORWARDED + method: handle_forwarded}

    def stream_handlers(
        self,
        method: str,
        serve: Callable[[Stream, bytes, Dispatcher], Awaitable[None]],
        relay: Relay | None = None,
        *,
        is_frequent: bool = False,
    ) -> dict[str, StreamHandler]:
        """Return the handlers for a leader-only stream.

        `serve` receives the client's first frame. If `is_frequent`, a follower reuses its
        connections to the leader.
        """

        async def serve_client(stream: Stream, frame: bytes, dispatcher: Dispatcher) -> None:
            try:
                await serve(stream, frame, dispatcher)
            except CallError as error:
                # A stream reaches a task or its files only if its client may read them.
                raise CallError(error.code, reveal(error_text(error)), error.details) from None

        async def handle_forwarded(stream: Stream) -> None:
            if (frame := await stream.receive()) is not None:
                if not self.is_leader or self.dispatcher is None:
                    raise no_leader_error()
                await serve_client(stream, frame, self.dispatcher)

        async def handle_direct(stream: Stream) -> None:
            if (frame := await stream.receive()) is not None:
                if self.is_leader and self.dispatcher is not None:
                    await serve_client(stream, frame, self.dispatcher)
                else:
                    async with self._open(FORWARDED + method, is_frequent) as leader:
                        await (relay or relay_responses)(stream, leader, frame)

        return {method: handle_direct, FORWARDED + method: handle_forwarded}

    @asynccontextmanager
    async def _open(self, method: str, is_frequent: bool) -> AsyncIterator[Stream]:
        """Open a stream to the leader on a dedicated connection, for bulk transfers."""
        if self.address is None or self.is_leader:
            raise no_leader_error()
        if is_frequent:
            async with self._pool.open_stream(self.address, method, CONNECT_DEADLINE_S) as stream:
                yield stream
            return
        channel = self._env.transport.channel(self.address)
        try:
            stream = await channel.open(method, deadline_s=CONNECT_DEADLINE_S)
            try:
                yield stream
            finally:
                await stream.close()
        finally:
            await channel.close()


async def relay_responses(client: Stream, leader: Stream, request: bytes) -> None:
    """Send the request to the leader and relay its responses to the client.

    Raises:
        CallError: The leader returned an error, or the connection to it was lost.
    """
    with _retryable_loss():
        await leader.send(request)
    while True:
        with _retryable_loss():
            response = await leader.receive()
        if response is None:
            return
        await client.send(response)


@contextmanager
def _retryable_loss() -> Iterator[None]:
    """Convert a lost leader connection into an error that makes the client try another manager."""
    try:
        yield
    except StreamBroken as error:
        raise CallError(Code.UNAVAILABLE, f"lost connection to the leader: {error}") from None


async def catch_up(store: Store) -> None:
    """Wait until the store contains every write that was acknowledged before this call.

    Raises:
        CallError: There is no quorum.
    """
    try:
        await store.read_barrier(READ_DEADLINE_S)
    except (Retryable, TimeoutError) as error:
        raise CallError(Code.UNAVAILABLE, f"no quorum: {error}") from None
