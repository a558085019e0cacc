"""Forwards queries to upstream resolvers.

A query to the node's resolvers uses the node's routes and never an overlay network. A query to a
task's own resolvers, or from a confined scope, is sent from the task's namespace, through a
`SocketPool`. Each attempt uses a newly connected socket, which gets a random source port and
accepts responses only from the queried resolver. If a pool runs out of UDP sockets, attempts share
them.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import random
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from skep.netproxy.dns.adapters.pool import SocketPool
from skep.netproxy.dns.core import wire
from skep.netproxy.dns.core.forward import (
    DeadlineReached,
    Effect,
    Finished,
    Forwarder,
    QueryReceived,
    ReplyReceived,
    Send,
    SetDeadline,
)
from skep.netproxy.dns.core.protocol import UPSTREAM_SOCKETS, Confinement, Listen
from skep.netproxy.dns.core.resolv import (
    DNS_PORT,
    RESOLVER_LIMIT,
    Resolver,
    parse_resolvers,
    usable_resolvers,
)
from skep.netproxy.dns.core.wire import BadQuery, Query
from skep.netproxy.ipc.adapters.loop import Loop, Timer
from skep.netproxy.ipc.adapters.stream import Stream

log = logging.getLogger(__name__)

# No valid resolv.conf is larger than this.
RESOLV_CONF_LIMIT_BYTES = 64 << 10
# A scope that does not retry after a timeout prefers its other resolvers for this long.
AVOID_SILENT_S = 30.0
_ID_BYTES = 2
_STREAM, _DATAGRAM = socket.SOCK_STREAM, socket.SOCK_DGRAM


class ResolvConf:
    """The node's resolv.conf, reloaded whenever the file changes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seen: tuple[int, int, int] | None = None
        self._resolvers: tuple[Resolver, ...] = ()

    def resolvers(self) -> tuple[Resolver, ...]:
        """Return the configured resolvers, or an empty tuple if the file cannot be read."""
        try:
            stat = os.stat(self._path)
            signature = (stat.st_mtime_ns, stat.st_ino, stat.st_size)
            if signature != self._seen:
                with self._path.open("rb") as file:
                    text = file.read(RESOLV_CONF_LIMIT_BYTES).decode("utf-8", "replace")
                self._resolvers, self._seen = parse_resolvers(text), signature
                formatted = ",".join(f"[{host}]:{port}" for host, port in self._resolvers)
                log.info("file=%s resolvers=%s", self._path, formatted)
        except OSError as error:
            if self._resolvers:
                log.warning("file=%s why=%r", self._path, str(error))
            self._resolvers, self._seen = (), None
        return self._resolvers


@dataclass(slots=True, eq=False)
class _Channel:
    """A connected UDP socket and the attempts that use it, by key and attempt number."""

    sock: socket.socket
    siblings: list[_Channel]
    """The open channels of the same pool and resolver, including this one."""
    sends: dict[tuple[int, int], Send] = field(default_factory=dict)


@dataclass(slots=True)
class _Source:
    """A scope's pool, and the channels that have borrowed from it."""

    pool: SocketPool
    channels: dict[Resolver, list[_Channel]] = field(default_factory=dict)
    avoided_until: dict[Resolver, float] = field(default_factory=dict)


@dataclass(slots=True)
class _Exchange:
    """A forwarded query and its open sockets."""

    reply: Callable[[bytes], None]
    source: _Source | None = None
    channels: dict[int, _Channel] = field(default_factory=dict)
    streams: dict[int, Stream] = field(default_factory=dict)
    deadline: Timer | None = None


class Upstream:
    """Forwards queries to upstream resolvers.

    `own` holds the addresses of this process, which are never used as upstreams.
    """

    def __init__(self, loop: Loop, resolv_conf: ResolvConf) -> None:
        self._loop = loop
        self._resolv_conf = resolv_conf
        self.own: frozenset[tuple[str, int]] = frozenset()
        self._core = Forwarder(random.SystemRandom())
        self._exchanges: dict[int, _Exchange] = {}
        self._sources: dict[str, _Source] = {}
        self._keys = itertools.count()

    @property
    def outstanding(self) -> int:
        """The number of pending queries."""
        return self._core.outstanding

    def resolvers(self) -> tuple[Resolver, ...]:
        """Return the upstream resolvers in use."""
        return usable_resolvers(self._resolv_conf.resolvers(), self.own)

    def set_pool(self, scope_id: str, pool: SocketPool | None) -> None:
        """Replace or remove the sockets through which a scope queries its own resolvers."""
        if (source := self._sources.pop(scope_id, None)) is not None:
            source.pool.close()
        if pool is not None and pool.resolvers:
            self._sources[scope_id] = _Source(pool)

    def new_key(self) -> int:
        """Return a unique key for `forward`."""
        return next(self._keys)

    def forward(
        self, key: int, request: tuple[Listen, Query, bool], reply: Callable[[bytes], None]
    ) -> None:
        """Forward a query to the upstream resolvers.

        Args:
            key: A key from `new_key`.
            request: The scope, the query, and whether it arrived over UDP.
            reply: Called once with the response for the client, unless the key is dropped first.
        """
        listen, query, is_udp = request
        scope = listen.scope
        source = self._sources.get(scope.scope_id)
        now, is_confined = self._loop.now(), listen.confinement is Confinement.REQUIRED
        if listen.task_resolvers or is_confined:
            resolvers = source.pool.resolvers if source else ()
            if source and is_confined:
                until = source.avoided_until
                resolvers = tuple(sorted(resolvers, key=lambda item: max(until.get(item, 0), now)))
        else:
            own = tuple(Resolver(host, DNS_PORT) for host in scope.resolvers[:RESOLVER_LIMIT])
            resolvers = own or self.resolvers()
        self._exchanges[key] = _Exchange(reply, source)
        event = QueryReceived(now, key, scope.scope_id, query, is_udp, resolvers, not is_confined)
        self._perform(self._core.step(event))

    def drop(self, key: int) -> None:
        """Cancel a query. Idempotent."""
        self._core.drop(key)
        self._close(key)

    def close(self) -> None:
        """Cancel all queries."""
        for key in tuple(self._exchanges):
            self.drop(key)

    def _perform(self, effects: list[Effect]) -> None:
        # A socket that fails immediately adds more effects to process.
        while effects:
            effect = effects.pop(0)
            match effect:
                case Send():
                    effects += self._send(effect)
                case SetDeadline(key, at):
                    self._set_deadline(key, at)
                case Finished(key, response):
                    exchange = self._close(key)
                    if exchange is not None:
                        exchange.reply(response)

    def _set_deadline(self, key: int, at: float) -> None:
        exchange = self._exchanges.get(key)
        if exchange is None:
            return
        if exchange.deadline is not None:
            exchange.deadline.cancel()

        def on_deadline() -> None:
            if exchange.source is not None:
                for number, channel in exchange.channels.items():
                    resolver = channel.sends[key, number].resolver
                    exchange.source.avoided_until[resolver] = self._loop.now() + AVOID_SILENT_S
            self._perform(self._core.step(DeadlineReached(self._loop.now(), key)))

        exchange.deadline = self._loop.call_later(at - self._loop.now(), on_deadline)

    def _close(self, key: int) -> _Exchange | None:
        exchange = self._exchanges.pop(key, None)
        if exchange is not None:
            if exchange.deadline is not None:
                exchange.deadline.cancel()
            for number in tuple(exchange.channels):
                self._close_udp(exchange, key, number)
            for stream in exchange.streams.values():
                stream.close()
        return exchange

    def _close_udp(self, exchange: _Exchange, key: int, attempt: int) -> None:
        channel = exchange.channels.pop(attempt)
        del channel.sends[key, attempt]
        if not channel.sends:
            channel.siblings.remove(channel)
            self._loop.unwatch(channel.sock.fileno())
            channel.sock.close()

    def _send(self, send: Send) -> list[Effect]:
        exchange = self._exchanges.get(send.key)
        if exchange is None:
            return []  # The response to a displaced query has closed the client's connection.
        try:
            if send.is_tcp:
                self._send_stream(send, _connect(send.resolver, _STREAM, exchange.source))
                return []
            channel = self._open_channel(send.resolver, exchange.source)
        except OSError as error:
            log.debug("resolver=%s why=%r", send.resolver, str(error))
            return self._on_failure(send)
        exchange.channels[send.attempt] = channel
        channel.sends[send.key, send.attempt] = send
        try:
            channel.sock.send(send.message)
        except OSError:
            self._close_udp(exchange, send.key, send.attempt)
            return self._on_failure(send)
        return []

    def _open_channel(self, resolver: Resolver, source: _Source | None) -> _Channel:
        siblings = [] if source is None else source.channels.setdefault(resolver, [])
        if len(siblings) >= UPSTREAM_SOCKETS:
            return min(siblings, key=lambda channel: len(channel.sends))
        channel = _Channel(_connect(resolver, _DATAGRAM, source), siblings)
        siblings.append(channel)
        self._loop.watch(channel.sock.fileno(), functools.partial(self._on_response, channel))
        return channel

    def _on_failure(self, send: Send) -> list[Effect]:
        return self._core.step(ReplyReceived(self._loop.now(), send.key, send.attempt, None))

    def _on_response(self, channel: _Channel, _: int) -> None:
        try:
            message = channel.sock.recv(wire.MESSAGE_LIMIT_BYTES)
        except BlockingIOError:
            return
        except OSError:
            # On a connected socket, the kernel reports a closed port as an error.
            message = None
        for (key, attempt), send in tuple(channel.sends.items()):
            if (key, attempt) not in channel.sends:
                continue  # Another attempt has just finished the query.
            if message is None:
                self._close_udp(self._exchanges[key], key, attempt)
                self._perform(self._on_failure(send))
            elif message[:_ID_BYTES] == send.message[:_ID_BYTES]:
                reply = ReplyReceived(self._loop.now(), key, attempt, message)
                self._perform(self._core.step(reply))

    def _send_stream(self, send: Send, connecting: socket.socket) -> None:
        def on_data(buffer: bytearray) -> None:
            with contextlib.suppress(BadQuery):
                for message in wire.unframe(buffer, wire.MESSAGE_LIMIT_BYTES):
                    reply = ReplyReceived(self._loop.now(), send.key, send.attempt, message)
                    self._perform(self._core.step(reply))

        def on_closed() -> None:
            self._perform(self._on_failure(send))

        stream = Stream(self._loop, connecting, on_data, on_closed)
        self._exchanges[send.key].streams[send.attempt] = stream
        stream.write(wire.frame(send.message))


def _connect(resolver: Resolver, kind: socket.SocketKind, source: _Source | None) -> socket.socket:
    """Return a socket connected to a resolver. A TCP socket may still be connecting."""
    host, _, zone = resolver.host.partition("%")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    if source is None:
        connecting = socket.socket(family, kind | socket.SOCK_NONBLOCK)
    else:
        connecting = source.pool.borrow(resolver, kind)
    try:
        address: tuple[str, int] | tuple[str, int, int, int] = (host, resolver.port)
        if zone:
            index = int(zone) if zone.isdecimal() else socket.if_nametoindex(zone)
            address = (host, resolver.port, 0, index)
        with contextlib.suppress(BlockingIOError):
            connecting.connect(address)
    except BaseException:
        connecting.close()
        raise
    return connecting
