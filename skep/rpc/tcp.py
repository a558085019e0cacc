"""Framed streams over TCP or Unix sockets: an `env.Transport` without unary calls.

A frame consists of a length (4 bytes, big-endian), a kind (1 byte) and the data. The client's first
frame names the method. A final frame, with or without an error, ends the stream, which
distinguishes a closed stream from a broken one.

TCP connections use mutual TLS and accept only peers with one role in the same cluster: either
managers or workers. A worker's listener also accepts managers. In TLS 1.3, the client finishes its
handshake before the server has verified its certificate, so a rejected client sees a broken
stream.

Expired certificates are accepted only between managers. If all managers have been down for too
long, they need a quorum before they can renew their certificates. Former members are rejected by
name, and a member that still has its key can get a new certificate at any time.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
import struct
from typing import Any

import msgspec

from skep.domain.identity import Identity, Role, manager_host
from skep.errors import CallError, Code, Rejected, Retryable, StreamBroken, connection_error
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import HANDSHAKE_DEADLINE_S, TlsContexts
from skep.identity.certificates import read_caller
from skep.rpc.admission import BoundedServer, stream_factory
from skep.runtime.env import Listener, Service, Stream
from skep.runtime.rejections import create_rejection_log

_HEADER = struct.Struct(">IB")
_DATA, _OPEN, _GOODBYE, _ERROR = 0, 1, 2, 3

# Maximum unread data per stream. Above this, reading pauses and the sender is blocked.
RECEIVE_LIMIT_BYTES = 8 * 1024 * 1024
# Maximum data not yet accepted by the kernel. Above this, `send` blocks.
SEND_LIMIT_BYTES = 1024 * 1024
OPEN_DEADLINE_S = 5.0
# Drop a connection when sent data stays unacknowledged for this long. After an outage, TCP may
# otherwise wait a minute before it retransmits.
TCP_USER_TIMEOUT_MS = 15_000
# An idle connection is probed at this interval, so that the timeout also applies to it. Otherwise
# it would stay open forever after its peer has lost power. The interval is a fraction of the
# timeout, so that a few lost probes do not close a connection.
KEEPALIVE_S = 3

logger = logging.getLogger(__name__)


class _Error(msgspec.Struct, frozen=True):
    """A handler error, sent in a stream's final frame."""

    code: Code
    message: str
    details: dict[str, str] = {}


class _TcpStream:
    """An `env.Stream` over a single connection."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        frame_limit_bytes: int,
    ) -> None:
        writer.transport.set_write_buffer_limits(high=SEND_LIMIT_BYTES)
        self._reader = reader
        self._writer = writer
        self._limit = frame_limit_bytes
        connection = writer.get_extra_info("socket")
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_USER_TIMEOUT_MS)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        name = writer.get_extra_info("peername") or writer.get_extra_info("sockname")
        self.peer = ":".join(map(str, name[:2])) if isinstance(name, tuple) else f"unix:{name}"
        tls: ssl.SSLObject | None = writer.get_extra_info("ssl_object")
        peer_certificate = None if tls is None else tls.getpeercert(binary_form=True)
        self.certificate = (
            b"" if peer_certificate is None else ssl.DER_cert_to_PEM_cert(peer_certificate).encode()
        )

    def check_peer(self, identity: Identity, *roles: Role) -> None:
        """Raise StreamBroken unless the peer has one of the given roles in this cluster."""
        try:
            peer = read_caller(self.certificate).identity
        except Rejected as error:
            raise StreamBroken(str(error)) from error
        if peer.cluster_id != identity.cluster_id or peer.role not in roles:
            raise StreamBroken(f"{peer.uri} is not a {roles[0].value} of this cluster")

    async def send(self, frame: bytes) -> None:
        await self.send_kind(_DATA, frame)

    def send_now(self, frame: bytes) -> bool:
        if self._writer.is_closing() or self._is_full:
            return False
        self._write(_DATA, frame)
        return True

    async def send_kind(self, kind: int, frame: bytes) -> None:
        if self._writer.is_closing():
            raise StreamBroken("the connection is closed")
        self._write(kind, frame)
        if self._is_full:
            try:
                await self._writer.drain()
            except OSError as error:
                raise StreamBroken(str(error)) from error

    @property
    def _is_full(self) -> bool:
        return self._writer.transport.get_write_buffer_size() > SEND_LIMIT_BYTES

    def _write(self, kind: int, frame: bytes) -> None:
        assert len(frame) <= self._limit, f"a frame of {len(frame)} bytes"
        self._writer.write(_HEADER.pack(len(frame), kind) + frame)

    async def receive(self) -> bytes | None:
        kind, data = await self.receive_kind()
        if kind == _DATA:
            return data
        self._writer.close()
        if kind == _ERROR:
            try:
                error = msgspec.msgpack.decode(data, type=_Error)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                raise StreamBroken("the stream ended with a malformed error") from None
            raise CallError(error.code, error.message, error.details)
        return None

    async def receive_kind(self) -> tuple[int, bytes]:
        """Return the kind and data of the next frame. If canceled, the stream must be closed."""
        try:
            length, kind = _HEADER.unpack(await self._reader.readexactly(_HEADER.size))
            if length > self._limit:
                raise StreamBroken(f"frame of {length} bytes exceeds the limit of {self._limit}")
            return kind, await self._reader.readexactly(length)
        except (asyncio.IncompleteReadError, OSError) as error:
            self._writer.close()
            raise StreamBroken(f"connection lost: {error}") from error

    async def close(self) -> None:
        self.end(_GOODBYE, b"")

    def end(self, kind: int, data: bytes) -> None:
        """Send a final frame and close the stream."""
        if not self._writer.is_closing():
            self._writer.write(_HEADER.pack(len(data), kind) + data)
            self._writer.close()


class _TcpListener:
    """An `env.Listener` for a TCP or Unix socket."""

    def __init__(
        self, service: Service, frame_limit_bytes: int, identity: Identity | None, peer_role: Role
    ) -> None:
        self._service = service
        self._limit = frame_limit_bytes
        self._identity = identity
        self._peer_role = peer_role
        self._streams: dict[asyncio.Task[Any], _TcpStream] = {}
        self._rejections = create_rejection_log(__name__)
        self.server: asyncio.Server | BoundedServer | None = None
        self.address = ""

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a new connection."""
        stream = _TcpStream(reader, writer, self._limit)
        # Use a separate task: Python 3.11 logs an error when asyncio's own task is canceled.
        task = asyncio.get_running_loop().create_task(self._serve(stream, writer.transport))
        self._streams[task] = stream
        task.add_done_callback(self._streams.pop)

    async def _serve(self, stream: _TcpStream, transport: asyncio.BaseTransport) -> None:
        try:
            if self._identity is not None:
                stream.check_peer(self._identity, self._peer_role, Role.MANAGER)
            async with asyncio.timeout(OPEN_DEADLINE_S):
                kind, method = await stream.receive_kind()
            handler = self._service.streams.get(method.decode(errors="replace"))
            if kind != _OPEN or handler is None:
                raise CallError(Code.UNIMPLEMENTED, "unknown stream method")
            if isinstance(self.server, BoundedServer):
                self.server.mark_authenticated(transport)
            await handler(stream)
        except CallError as error:
            reason = _Error(error.code, error.message, error.details)
            stream.end(_ERROR, msgspec.msgpack.encode(reason))
        except Rejected as error:
            self._rejections.warning("stream peer=%s rejected why=%s", stream.peer, error)
            reason = _Error(Code.INVALID_ARGUMENT, str(error))
            stream.end(_ERROR, msgspec.msgpack.encode(reason))
        except (Retryable, TimeoutError) as error:
            logger.debug("stream peer=%s why=%s", stream.peer, error)
        finally:
            await stream.close()

    async def close(self) -> None:
        if self.server is not None:
            self.server.close()
        for task, stream in list(self._streams.items()):
            await stream.close()
            if task is not asyncio.current_task():
                task.cancel()


class _TcpChannel:
    """An `env.Channel` to a TCP or Unix socket address."""

    def __init__(
        self, address: str, frame_limit_bytes: int, contexts: TlsContexts | None, peer_role: Role
    ) -> None:
        self._address = address
        self._limit = frame_limit_bytes
        self._contexts = contexts
        self._peer_role = peer_role

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        """Raise CallError, because this transport supports only streams."""
        raise CallError(Code.UNIMPLEMENTED, f"{method}: this transport supports only streams")

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        contexts = self._contexts
        tls_options: dict[str, Any] = {}
        try:
            path, host, port = _parse(self._address)
            if path:
                contexts = None
            elif contexts is not None:
                tls_options = {"ssl": contexts.client(), "server_hostname": ""}
                if self._peer_role is Role.MANAGER:
                    tls_options["server_hostname"] = manager_host(contexts.identity.cluster_id)
                else:
                    # Only manager certificates have a host name. The identity is checked below.
                    tls_options["ssl"].check_hostname = False
            async with asyncio.timeout(deadline_s):
                reader, writer = await (
                    asyncio.open_unix_connection(path, limit=RECEIVE_LIMIT_BYTES // 2)
                    if path
                    else asyncio.open_connection(
                        host, port, limit=RECEIVE_LIMIT_BYTES // 2, **tls_options
                    )
                )
        except (OSError, ValueError, OverflowError, Rejected) as error:
            # Treat an invalid address or port as unreachable.
            raise connection_error(Code.UNAVAILABLE, self._address, str(error)) from error
        stream = _TcpStream(reader, writer, self._limit)
        try:
            if contexts is not None:
                stream.check_peer(contexts.identity, self._peer_role)
            await stream.send_kind(_OPEN, method.encode())
        except BaseException:
            await stream.close()
            raise
        return stream

    async def close(self) -> None:
        """Do nothing. Each stream is closed by its owner."""


class TcpTransport:
    """A transport for streams over TCP, unencrypted unless `credentials` are given.

    Addresses are "host:port", "[::1]:port" or "unix:/path". Peers must have the role `peer_role`.
    """

    def __init__(
        self,
        frame_limit_bytes: int,
        credentials: Credentials | None = None,
        peer_role: Role = Role.MANAGER,
    ) -> None:
        self._limit = frame_limit_bytes
        self._peer_role = peer_role
        self._contexts: TlsContexts | None = None
        if credentials is not None:
            self._contexts = TlsContexts(credentials, allow_expired=peer_role is Role.MANAGER)

    async def listen(self, address: str, service: Service) -> Listener:
        assert not service.calls, "this transport supports only streams"
        path, host, port = _parse(address)
        contexts = None if path else self._contexts
        identity = None if contexts is None else contexts.identity
        listener = _TcpListener(service, self._limit, identity, self._peer_role)
        limit = RECEIVE_LIMIT_BYTES // 2
        if path:
            listener.server = await asyncio.start_unix_server(listener.accept, path, limit=limit)
            listener.address = address
            return listener
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        # Like all other listeners, "::" accepts IPv4 too.
        sock = socket.create_server((host, port), family=family, dualstack_ipv6=host == "::")
        tls = None if contexts is None else contexts.server()
        factory = stream_factory(listener.accept, limit)
        listener.server = BoundedServer(sock, factory, tls, HANDSHAKE_DEADLINE_S)
        host, port = sock.getsockname()[:2]
        listener.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        return listener

    def channel(self, address: str) -> _TcpChannel:
        return _TcpChannel(address, self._limit, self._contexts, self._peer_role)


def _parse(address: str) -> tuple[str, str, int]:
    """Split an address into a Unix socket path, host and port. Raise Rejected if it is invalid."""
    if address.startswith("unix:"):
        return address.removeprefix("unix:"), "", 0
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit():
        raise Rejected(f"invalid address {address!r}: must be host:port or unix:/path")
    return "", host.strip("[]"), int(port)
