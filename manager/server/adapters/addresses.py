"""Makes a manager listen on every advertised address that its machine has.

An advertised address may be translated, or may appear late, as IPv6 and floating addresses do.
Neither keeps the manager down: it binds each address once an interface has it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from skep.domain.address import format_address, parse_address
from skep.runtime.env import (
    Channel,
    Datagrams,
    DatagramSocket,
    Env,
    Listener,
    SendReply,
    Service,
    Transport,
)
from skep.runtime.routes import is_local_address

log = logging.getLogger(__name__)

RETRY_DELAY_S = 5.0
Bind = Callable[[tuple[str, int]], Awaitable[None]]


@dataclass(frozen=True)
class ExtraAddresses:
    """The IP addresses on which a manager listens in addition to its primary address."""

    env: Env
    hosts: Sequence[str]

    def bind(self, port: int, bind: Bind) -> asyncio.Task[None]:
        """Call `bind` for each address once it exists, and again for as long as it fails."""
        return self.env.spawn("listen", self._bind_all(port, bind))

    async def _bind_all(self, port: int, bind: Bind) -> None:
        pending, failed = list(self.hosts), set[str]()
        while pending:
            for host in tuple(filter(is_local_address, pending)):
                try:
                    await bind((host, port))
                    pending.remove(host)
                except OSError as error:
                    if host not in failed:
                        address = format_address((host, port))
                        log.warning("address=%s failed to listen why=%s", address, error)
                    failed.add(host)
            if pending:
                await self.env.clock.sleep(self.env.until_tick(RETRY_DELAY_S))


@dataclass(frozen=True)
class MultihomedTransport:
    """A `Transport` whose listeners also serve the extra addresses."""

    transport: Transport
    extra: ExtraAddresses

    async def listen(self, address: str, service: Service) -> Listener:
        """Serve `service` on `address`, and on the same port of the extra addresses."""
        listeners = [await self.transport.listen(address, service)]

        async def bind(other: tuple[str, int]) -> None:
            listeners.append(await self.transport.listen(format_address(other), service))

        return _Listeners(listeners, self.extra.bind(parse_address(address)[1], bind))

    def channel(self, address: str) -> Channel:
        """Return a channel from the underlying transport."""
        return self.transport.channel(address)


@dataclass(frozen=True)
class _Listeners:
    listeners: list[Listener]
    binding: asyncio.Task[None]

    @property
    def address(self) -> str:
        return self.listeners[0].address

    async def close(self) -> None:
        self.binding.cancel()
        await asyncio.wait((self.binding,))
        for listener in self.listeners:
            await listener.close()


@dataclass(frozen=True)
class MultihomedDatagrams:
    """`Datagrams` with a socket for each address, so that replies come from the dialed one."""

    datagrams: Datagrams
    extra: ExtraAddresses

    def listen(self, address: str, receive: Callable[[bytes, SendReply], None]) -> DatagramSocket:
        """Receive datagrams on `address`, and on the same port of the extra addresses."""
        sockets = [self.datagrams.listen(address, receive)]

        async def bind(other: tuple[str, int]) -> None:
            sockets.append(self.datagrams.listen(format_address(other), receive))

        return _Sockets(sockets, self.extra.bind(parse_address(address)[1], bind))

    async def connect(self, address: str, receive: Callable[[bytes], None]) -> DatagramSocket:
        """Return a connected socket from the underlying implementation."""
        return await self.datagrams.connect(address, receive)


@dataclass(frozen=True)
class _Sockets:
    sockets: list[DatagramSocket]
    binding: asyncio.Task[None]

    def send(self, data: bytes) -> None:
        raise AssertionError("a listening socket can only send replies")

    def close(self) -> None:
        self.binding.cancel()
        for sock in self.sockets:
            sock.close()
