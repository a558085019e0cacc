"""Reaching the leader: which manager it is, and the calls and streams that only it serves.

A manager that doesn't lead passes such a call on, once and unchanged, so that a client may call any
manager, and its request id travels with the call. Calls to another manager share one connection: a
busy leader would accept them one by one, and need much longer for it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import partial

from skep.domain.base import NodeId
from skep.domain.identity import FORWARDED
from skep.errors import CallError, Code, Retryable, StreamBroken
from skep.manager.dispatcher.actor import Dispatcher
from skep.manager.store.store import Store
from skep.rpc.pipeline import Pipelined
from skep.runtime.env import CallHandler, Channel, Env, Stream, StreamHandler, Transport

READ_DEADLINE_S = 5.0
CONNECT_DEADLINE_S = 5.0
FORWARD_DEADLINE_S = 10.0

Relay = Callable[[Stream, Stream, bytes], Awaitable[None]]
"""Connects a client's stream with one to the leader, and sends the client's first frame to it."""


def no_leader() -> CallError:
    """The answer of a manager that neither leads nor knows which one does."""
    return CallError(Code.UNAVAILABLE, "no manager leads at the moment; try again")


class LeaderClient:
    """The leader as one manager knows it, and connections to all managers, which are kept.
    `LeaderComponents` sets the attributes; `dispatcher` is None unless this manager leads. `links`
    is the transport between managers, with which they listen at `link_addresses`, by the addresses
    of their control APIs."""

    def __init__(
        self, env: Env, *, is_here: bool = False, dispatcher: Dispatcher | None = None
    ) -> None:
        self.is_here = is_here
        self.term = 0
        self.node_id: NodeId | None = None
        self.address: str | None = None
        self.managers: tuple[str, ...] = ()
        self.link_addresses: Mapping[str, str] = {}
        self.dispatcher = dispatcher
        self.links: Transport | None = None
        self._env = env
        self._channels: dict[str, Channel] = {}
        self._pipelined = Pipelined(env.transport, env.clock, env.tasks)

    async def close(self) -> None:
        """Close the connections."""
        for channel in self._channels.values():
            await channel.close()

    def _channel(self, address: str) -> Channel:
        if address not in self._channels:
            link = partial(self._link, address)
            self._channels[address] = self._pipelined.channel(address, link)
        return self._channels[address]

    def _link(self, address: str) -> Channel | None:
        found = self.link_addresses.get(address)
        return None if found is None or self.links is None else self.links.channel(found)

    async def call(self, address: str, method: str, request: bytes, *, deadline_s: float) -> bytes:
        """Call any manager, by the address of its control API. Raises CallError."""
        return await self._channel(address).call(method, request, deadline_s=deadline_s)

    async def forward(
        self, method: str, request: bytes, *, deadline_s: float = FORWARD_DEADLINE_S
    ) -> bytes:
        """Pass a client's call on to the leader. Raises CallError, also where none is known."""
        if self.address is None or self.is_here:
            raise no_leader()
        return await self.call(self.address, FORWARDED + method, request, deadline_s=deadline_s)

    def calls(
        self, method: str, handle: CallHandler, *, deadline_s: float = FORWARD_DEADLINE_S
    ) -> dict[str, CallHandler]:
        """Handlers of a method that the leader answers: for clients, and for other managers, whose
        calls are not forwarded again."""

        async def forwarded(request: bytes) -> bytes:
            if not self.is_here:
                raise no_leader()
            return await handle(request)

        async def called(request: bytes) -> bytes:
            if self.is_here:
                return await handle(request)
            return await self.forward(method, request, deadline_s=deadline_s)

        return {method: called, FORWARDED + method: forwarded}

    def streams(
        self,
        method: str,
        serve: Callable[[Stream, bytes, Dispatcher], Awaitable[None]],
        relay: Relay | None = None,
    ) -> dict[str, StreamHandler]:
        """Handlers of a stream that the leader serves. `serve` gets the client's first frame."""

        async def forwarded(stream: Stream) -> None:
            if (frame := await stream.receive()) is not None:
                if not self.is_here or self.dispatcher is None:
                    raise no_leader()
                await serve(stream, frame, self.dispatcher)

        async def called(stream: Stream) -> None:
            if (frame := await stream.receive()) is not None:
                if self.is_here and self.dispatcher is not None:
                    await serve(stream, frame, self.dispatcher)
                else:
                    async with self._open(FORWARDED + method) as leader:
                        await (relay or relay_answers)(stream, leader, frame)

        return {method: called, FORWARDED + method: forwarded}

    @asynccontextmanager
    async def _open(self, method: str) -> AsyncIterator[Stream]:
        """A stream to the leader, on a connection of its own: it may carry much."""
        if self.address is None or self.is_here:
            raise no_leader()
        channel = self._env.transport.channel(self.address)
        try:
            stream = await channel.open(method, deadline_s=CONNECT_DEADLINE_S)
            try:
                yield stream
            finally:
                await stream.close()
        finally:
            await channel.close()


async def relay_answers(client: Stream, leader: Stream, request: bytes) -> None:
    """Send the request to the leader, and its answers to the client. Raises CallError."""
    with _retryable_loss():
        await leader.send(request)
    while True:
        with _retryable_loss():
            answer = await leader.receive()
        if answer is None:
            return
        await client.send(answer)


@contextmanager
def _retryable_loss() -> Iterator[None]:
    """Sends the client to another manager when the leader is lost."""
    try:
        yield
    except StreamBroken as error:
        raise CallError(Code.UNAVAILABLE, f"the leader is gone: {error}") from None


async def catch_up(store: Store) -> None:
    """Wait until the store holds every write that was acknowledged before this call. Raises
    CallError without a quorum."""
    try:
        await store.read_barrier(READ_DEADLINE_S)
    except (Retryable, TimeoutError) as error:
        raise CallError(Code.UNAVAILABLE, f"no quorum: {error}") from None
