"""Streams of frames over TCP or unix sockets: `env.Transport` without calls.

On the wire a frame is a length (4 bytes, big-endian), a kind (1 byte) and the data. The client's
first frame names the method. The last frame ends the stream, with an error or without, which
distinguishes a stream that was closed from one that broke.

Over TCP both ends show certificates, and only one role of the same cluster is accepted: managers
among themselves, or workers. In TLS 1.3 a client is connected before the server has checked its
certificate, so a refused client sees its stream break.

Expired certificates are accepted between managers, and nowhere else: if all were off for too long,
they need a majority before they can renew theirs. Former members are refused by name, and a member
that has its key gets a new certificate at any time.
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
from skep.errors import CallError, Code, Rejected, Retryable, StreamBroken
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import HANDSHAKE_DEADLINE_S, Contexts
from skep.identity.certificates import read_caller
from skep.runtime.env import Listener, Service, Stream
from skep.runtime.rejections import create_rejection_log

_HEAD = struct.Struct(">IB")
_DATA, _OPEN, _GOODBYE, _ERROR = 0, 1, 2, 3

# Received and not taken yet, per stream; with more, the socket isn't read, and the sender waits.
RECEIVE_LIMIT_BYTES = 8 * 1024 * 1024
# Written and not yet accepted by the kernel; with more, `send` waits.
SEND_LIMIT_BYTES = 1024 * 1024
OPEN_DEADLINE_S = 5.0
# A connection breaks when what was sent isn't acknowledged for so long: after an interruption, TCP
# may wait for a minute before it tries again.
UNACKNOWLEDGED_MS = 15_000

logger = logging.getLogger(__name__)


class _Error(msgspec.Struct, frozen=True):
    """Why the handler ended a stream."""

    code: Code
    message: str
    details: dict[str, str] = {}


class _TcpStream:
    """One connection. Implements `env.Stream`."""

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
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS)
        name = writer.get_extra_info("peername") or writer.get_extra_info("sockname")
        self.peer = ":".join(map(str, name[:2])) if isinstance(name, tuple) else f"unix:{name}"
        secured: ssl.SSLObject | None = writer.get_extra_info("ssl_object")
        shown = None if secured is None else secured.getpeercert(binary_form=True)
        self.certificate = b"" if shown is None else ssl.DER_cert_to_PEM_cert(shown).encode()

    def check_peer(self, own: Identity, role: Role) -> None:
        """Raise StreamBroken unless the other end has this role in this cluster."""
        try:
            peer = read_caller(self.certificate).identity
        except Rejected as error:
            raise StreamBroken(str(error)) from error
        if (peer.cluster_id, peer.role) != (own.cluster_id, role):
            raise StreamBroken(f"{peer.uri} is no {role.value} of this cluster")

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
        self._writer.write(_HEAD.pack(len(frame), kind) + frame)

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
        """The next frame. If this is cancelled, the stream can only be closed."""
        try:
            length, kind = _HEAD.unpack(await self._reader.readexactly(_HEAD.size))
            if length > self._limit:
                raise StreamBroken(f"a frame of {length} bytes; the limit is {self._limit}")
            return kind, await self._reader.readexactly(length)
        except (asyncio.IncompleteReadError, OSError) as error:
            self._writer.close()
            raise StreamBroken(f"the connection broke: {error}") from error

    async def close(self) -> None:
        self.end(_GOODBYE, b"")

    def end(self, kind: int, data: bytes) -> None:
        """Close the stream with a last frame."""
        if not self._writer.is_closing():
            self._writer.write(_HEAD.pack(len(data), kind) + data)
            self._writer.close()


class _TcpListener:
    """A served address. Implements `env.Listener`."""

    def __init__(
        self, service: Service, frame_limit_bytes: int, own: Identity | None, peers: Role
    ) -> None:
        self._service = service
        self._limit = frame_limit_bytes
        self._own = own
        self._peers = peers
        self._streams: dict[asyncio.Task[Any], _TcpStream] = {}
        self._rejections = create_rejection_log(__name__)
        self.server: asyncio.Server | None = None
        self.address = ""

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a new connection."""
        stream = _TcpStream(reader, writer, self._limit)
        # Its own task: Python 3.11 logs an error for one of asyncio's that is cancelled.
        task = asyncio.get_running_loop().create_task(self._serve(stream))
        self._streams[task] = stream
        task.add_done_callback(self._streams.pop)

    async def _serve(self, stream: _TcpStream) -> None:
        try:
            if self._own is not None:
                stream.check_peer(self._own, self._peers)
            async with asyncio.timeout(OPEN_DEADLINE_S):
                kind, method = await stream.receive_kind()
            handler = self._service.streams.get(method.decode(errors="replace"))
            if kind != _OPEN or handler is None:
                raise CallError(Code.UNIMPLEMENTED, "no such stream is served here")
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
    """A way to one address. Implements `env.Channel`."""

    def __init__(
        self, address: str, frame_limit_bytes: int, contexts: Contexts | None, peers: Role
    ) -> None:
        self._address = address
        self._limit = frame_limit_bytes
        self._contexts = contexts
        self._peers = peers

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        """Not supported: this transport has streams only."""
        raise CallError(Code.UNIMPLEMENTED, f"{method}: this transport carries streams only")

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        contexts = self._contexts
        secured: dict[str, Any] = {}
        try:
            path, host, port = _parse(self._address)
            if path:
                contexts = None
            elif contexts is not None:
                secured = {"ssl": contexts.client(), "server_hostname": ""}
                if self._peers is Role.MANAGER:
                    secured["server_hostname"] = manager_host(contexts.identity.cluster_id)
                else:
                    # Only managers have a name besides their identity, which is checked below.
                    secured["ssl"].check_hostname = False
            async with asyncio.timeout(deadline_s):
                reader, writer = await (
                    asyncio.open_unix_connection(path, limit=RECEIVE_LIMIT_BYTES // 2)
                    if path
                    else asyncio.open_connection(
                        host, port, limit=RECEIVE_LIMIT_BYTES // 2, **secured
                    )
                )
        except (OSError, ValueError, OverflowError, Rejected) as error:
            # An invalid address or port is like one that can't be reached.
            raise CallError(Code.UNAVAILABLE, f"{self._address}: {error}") from error
        stream = _TcpStream(reader, writer, self._limit)
        try:
            if contexts is not None:
                stream.check_peer(contexts.identity, self._peers)
            await stream.send_kind(_OPEN, method.encode())
        except BaseException:
            await stream.close()
            raise
        return stream

    async def close(self) -> None:
        """See `env.Channel.close`. Streams are closed by their users."""


class TcpTransport:
    """Streams over TCP, plain without `credentials`. Addresses are "host:port", "[::1]:port" or
    "unix:/path". `peers` is the role of those at the other ends."""

    def __init__(
        self,
        frame_limit_bytes: int,
        credentials: Credentials | None = None,
        peers: Role = Role.MANAGER,
    ) -> None:
        self._limit = frame_limit_bytes
        self._peers = peers
        self._contexts: Contexts | None = None
        if credentials is not None:
            self._contexts = Contexts(credentials, takes_expired=peers is Role.MANAGER)

    async def listen(self, address: str, service: Service) -> Listener:
        assert not service.calls, "this transport carries streams only"
        path, host, port = _parse(address)
        contexts = None if path else self._contexts
        own = None if contexts is None else contexts.identity
        listener = _TcpListener(service, self._limit, own, self._peers)
        limit = RECEIVE_LIMIT_BYTES // 2
        if path:
            listener.server = await asyncio.start_unix_server(listener.accept, path, limit=limit)
            listener.address = address
            return listener
        secured: dict[str, Any] = {}
        if contexts is not None:
            secured = {"ssl": contexts.server(), "ssl_handshake_timeout": HANDSHAKE_DEADLINE_S}
        listener.server = await asyncio.start_server(
            listener.accept, host, port, limit=limit, **secured
        )
        host, port = listener.server.sockets[0].getsockname()[:2]
        listener.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        return listener

    def channel(self, address: str) -> _TcpChannel:
        return _TcpChannel(address, self._limit, self._contexts, self._peers)


def _parse(address: str) -> tuple[str, str, int]:
    """The path of a unix socket, or an empty path, host and port. Raises Rejected."""
    if address.startswith("unix:"):
        return address.removeprefix("unix:"), "", 0
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit():
        raise Rejected(f"{address!r} is not an address: host:port or unix:/path is expected")
    return "", host.strip("[]"), int(port)
