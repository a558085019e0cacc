"""The transport for simulated workers: gRPC with mutual TLS, using `bench.store.http2`.

For managers, these connections cost the same as those of real workers. With grpcio, 5,000 workers
saturated their core for longer than a new leader waits for them to reconnect.
"""

from __future__ import annotations

import asyncio
import re
import ssl

from bench.store.http2 import Connection, Tls, connect
from bench.swarm.link import Link
from skep.domain.identity import manager_host
from skep.errors import CallError, Code, StreamBroken
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import client_context
from skep.runtime.env import Channel, Listener, Service, Stream

# The gRPC server writes these parts of the trailers literally, without Huffman coding.
_REFUSED = re.compile(rb"is not the leader")
_LEADER = re.compile(rb"skep-leader.([\d.]+:\d{4})", re.DOTALL)


class LightTransport:
    """The subset of `skep.runtime.env.Transport` that simulated workers use."""

    def __init__(self, credentials: Credentials, link: Link) -> None:
        self._link = link
        context = client_context(credentials.tls_material)
        context.set_alpn_protocols(["h2"])
        # Verifying the managers' certificates would take half of the workers' CPU time, and does
        # not affect the managers.
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self._tls = Tls(context, manager_host(credentials.identity.cluster_id))

    async def listen(self, address: str, service: Service) -> Listener:
        """Not implemented, because simulated workers accept no connections."""
        raise NotImplementedError

    def channel(self, address: str) -> Channel:
        """Return a new channel to `address`."""
        return _Channel(address, self._tls, self._link)


class _Channel:
    def __init__(self, address: str, tls: Tls, link: Link) -> None:
        self._link = link
        self._address = address
        self._tls = tls
        self._connection: Connection | None = None

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        connection = await self._connect(deadline_s)
        responses: asyncio.Queue[bytes | None] = asyncio.Queue()
        connection.call(method, request, responses.put_nowait)
        try:
            async with asyncio.timeout(deadline_s):
                response = await responses.get()
        except TimeoutError:
            raise CallError(Code.DEADLINE_EXCEEDED, f"{self._address}: timed out") from None
        if response is None:
            raise CallError(Code.UNAVAILABLE, f"{self._address}: {connection.trailers!r}")
        return response

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        return _Stream(self._address, await self._connect(deadline_s), method, self._link)

    async def _connect(self, deadline_s: float) -> Connection:
        if self._link.is_cut:
            await asyncio.sleep(deadline_s)
            raise CallError(Code.UNAVAILABLE, f"{self._address}: timed out")
        if self._connection is None or self._connection.is_closed:
            try:
                async with asyncio.timeout(deadline_s):
                    self._connection = await connect(self._address, self._tls)
            except OSError as error:
                raise CallError(Code.UNAVAILABLE, f"{self._address}: {error!r}") from None
        return self._connection

    async def close(self) -> None:
        if self._connection is not None and self._link.is_cut:
            self._link.on_restored.append(self._connection.close)
        elif self._connection is not None:
            self._connection.close()


class _Stream:
    certificate = b""

    def __init__(self, peer: str, connection: Connection, method: str, link: Link) -> None:
        self._link = link
        self.peer = peer
        self._is_closed = False
        self._connection = connection
        self._frames: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._send = connection.open(method, self._deliver)

    def _deliver(self, frame: bytes | None) -> None:
        if self._is_closed:
            return
        if not self._link.is_cut:
            self._frames.put_nowait(frame)
        else:
            self._link.on_restored.append(self._break)

    def _break(self) -> None:
        self._connection.close()
        self._frames.put_nowait(None)

    async def send(self, frame: bytes) -> None:
        if self._connection.is_closed:
            raise StreamBroken(f"{self.peer}: connection closed")
        if self._link.is_cut:
            self._link.on_restored.append(self._break)
        else:
            self._send(frame)

    async def receive(self) -> bytes | None:
        if (frame := await self._frames.get()) is not None:
            return frame
        if self._connection.is_closed or not _REFUSED.search(self._connection.trailers):
            raise StreamBroken(f"{self.peer}: stream closed")
        leader = _LEADER.search(self._connection.trailers)
        details = {"leader": leader[1].decode()} if leader else {}
        raise CallError(Code.FAILED_PRECONDITION, "this manager is not the leader", details)

    async def close(self) -> None:
        """Free the unread frames. The stream has finished, or its channel is about to be closed."""
        self._is_closed = True
        while not self._frames.empty():
            self._frames.get_nowait()
        self._frames.put_nowait(None)
