"""The production `Transport` of `skep.runtime.env`: gRPC, by grpc.aio.

It carries bytes; callers and handlers encode and decode them, so that the simulator tests that too.
Every server answers gRPC health checks and reflection.

Callers must know whether a failed call may have had an effect. An error that the handler raised is
marked in the trailing metadata. Any other failure comes from the connection, and is UNAVAILABLE if
the request was never sent, else UNKNOWN.

TCP connections use mutual TLS, and clients accept only managers. Unix sockets are plain; the
permissions of their folder protect them.
"""

from __future__ import annotations

import asyncio
import datetime
import time
from typing import Any

from skep.domain.identity import manager_host, original_caller
from skep.errors import NEEDS_IDENTITY, CallError, Code, StreamBroken
from skep.identity.adapters.credentials import Credentials, FixedCredentials, IdentityNote
from skep.rpc.errors import (
    found_no_connection,
    from_rpc_error,
    grpc,
    handler_error,
    is_from_handler,
)
from skep.rpc.server import CALLER, MSGPACK, OPTIONS, listen
from skep.runtime.env import Channel, Listener, Service, Stream

_CHANNEL_OPTIONS = (
    *OPTIONS,
    # A manager that comes back is used again within a second instead of gRPC's two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    # This is how long an attempt may take, and it needs three or four times as long as a packet to
    # the other side of the world and back.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)

# gRPC's messages for a certificate whose root isn't trusted.
_UNTRUSTED = ("self signed certificate in certificate chain", "unable to get local issuer")
# And for one that isn't valid at the time that this machine's clock shows.
_UNTIMELY = ("certificate has expired", "certificate is not yet valid")


class GrpcTransport:
    """See `skep.runtime.env.Transport`. `services` names the proto services for reflection. Without
    `credentials` connections are plain."""

    def __init__(
        self,
        services: tuple[str, ...] = (),
        credentials: Credentials | FixedCredentials | None = None,
    ) -> None:
        self._services = services
        self._credentials = credentials

    async def listen(self, address: str, service: Service) -> Listener:
        """Serve at "host:port" or "unix:/path". Raises OSError when the address is taken."""
        credentials = None if address.startswith("unix:") else self._credentials
        return await listen(address, service, self._services, credentials)

    def channel(self, address: str) -> Channel:
        """A channel of its own to `address`."""
        return _GrpcChannel(address, None if address.startswith("unix:") else self._credentials)


class _GrpcChannel:
    def __init__(self, address: str, credentials: Credentials | FixedCredentials | None) -> None:
        self._address = address
        self._credentials = credentials
        self._version = 0
        self._channel: grpc.aio.Channel | None = None

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        try:
            rpc: Any = self._connected().unary_unary(f"/{method}")
            answer = await rpc(request, timeout=deadline_s, metadata=_metadata(method))
        except grpc.aio.AioRpcError as error:
            self._look_at_own_certificate(error)
            raise from_rpc_error(self._address, error) from None
        except grpc.aio.UsageError as error:
            raise CallError(Code.UNAVAILABLE, f"{self._address}: {error}") from None
        if answer is None:
            # A stream's method can end well without a word.
            raise CallError(Code.UNKNOWN, f"{self._address}: {method} ended without an answer")
        return bytes(answer)

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        rpc: Any = self._connected().stream_stream(f"/{method}")(metadata=_metadata(method))
        try:
            async with asyncio.timeout(deadline_s):
                await rpc.wait_for_connection()
        except TimeoutError:
            rpc.cancel()
            raise CallError(Code.UNAVAILABLE, f"{self._address} does not answer") from None
        except grpc.aio.AioRpcError as error:
            self._look_at_own_certificate(error)
            # Whatever became of the connection, nothing was asked yet.
            raise from_rpc_error(self._address, error, broken=Code.UNAVAILABLE) from None
        return _ClientStream(self._address, rpc)

    async def close(self) -> None:
        if self._channel is not None:
            channel, self._channel = self._channel, None
            await channel.close(None)

    def _connected(self) -> grpc.aio.Channel:
        if self._credentials is None:
            if self._channel is None:
                self._channel = grpc.aio.insecure_channel(self._address, options=_CHANNEL_OPTIONS)
            return self._channel
        if self._channel is None or self._version != self._credentials.version:
            # A channel keeps the certificate that it was made with. Streams of the older one hold
            # what they need of it, and go on.
            self._version = self._credentials.version
            key, chain, roots = self._credentials.present
            host = manager_host(self._credentials.identity.cluster_id)
            self._channel = grpc.aio.secure_channel(
                self._address,
                grpc.ssl_channel_credentials(roots, key, chain),
                options=(*_CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", host)),
            )
        return self._channel

    def _look_at_own_certificate(self, error: grpc.aio.AioRpcError) -> None:
        """A server refuses an expired certificate without a word. Raises CallError for a connection
        that was refused. One that was there and broke is another matter: the call may be done."""
        if not found_no_connection(error):
            return
        if any(words in (error.details() or "") for words in _UNTRUSTED):
            why = (
                "its certificate is of a root that isn't trusted here: it is another cluster's, or "
                "the cluster has replaced its root, and a new certificate is needed"
            )
            raise CallError(Code.UNAVAILABLE, f"{self._address}: {why}") from None
        now = datetime.datetime.now().astimezone().isoformat(" ", "minutes")
        if any(words in (error.details() or "") for words in _UNTIMELY):
            why = (
                f"its certificate isn't valid at {now}, the time of this machine's clock: set the "
                "clock if that is wrong ('timedatectl' shows whether it is synchronized)"
            )
            raise CallError(Code.UNAVAILABLE, f"{self._address}: {why}") from None
        if self._credentials is None and "Socket closed" in (error.details() or ""):
            why = (
                "it asks for a certificate: give an identity's folder, or set $SKEP_IDENTITY to it"
            )
            details = {NEEDS_IDENTITY: "true"}
            raise CallError(Code.UNAVAILABLE, f"{self._address}: {why}", details) from None
        note = None if self._credentials is None else self._credentials.note
        if note is not None and (why := _why_refused(note, error.details() or "", now)):
            raise CallError(Code.UNAVAILABLE, f"{self._address}: {why}") from None


def _why_refused(note: IdentityNote, details: str, now: str) -> str:
    """Why a server may have refused this identity's certificate, by gRPC's message; "" if nothing
    points to that."""
    whose = f"the certificate of {note.identity.role.value} {note.identity.name}"
    if note.expires_ns < time.time_ns():
        return f"{whose} has expired, if this machine's clock is right: {now}"
    if "Socket closed" in details:
        return f"it closes connections; if that goes on, it may refuse {whose}: is its clock right?"
    return ""


def _metadata(method: str) -> tuple[tuple[str, str | bytes], ...]:
    """A call's metadata: how its messages are encoded, and whom it is forwarded for."""
    original = original_caller(method)
    return (MSGPACK, (CALLER, original)) if original else (MSGPACK,)


def _is_cancelled() -> bool:
    """Whether this task is: gRPC says the same when a stream was cancelled and when its reader is.

    Callers must not keep the task in a variable. The task has the exception, which has the caller's
    variables: the connection would stay open until the next full garbage collection.
    """
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


class _ClientStream:
    # What is known is that it is a manager: the channel has asked for one.
    certificate = b""

    def __init__(self, peer: str, rpc: Any) -> None:
        self.peer = peer
        self._rpc = rpc
        self._takes_frames = True

    async def send(self, frame: bytes) -> None:
        if self._rpc.done():
            raise await self._ended()
        if not self._takes_frames:
            raise StreamBroken(f"{self.peer}: it has ended the stream")
        try:
            # When `write` meets the stream's end, it puts an error of its own in place of the last
            # frames and the status: findings/grpcio-aio-late-write.sh.
            await self._rpc._cython_call.send_serialized_message(frame)
        except grpc.aio.InternalError:
            # This frame is lost like any that was on its way. `receive` returns the rest.
            self._takes_frames = False
        except asyncio.CancelledError:
            self._rpc.cancel()
            raise

    async def receive(self) -> bytes | None:
        try:
            frame = await self._rpc.read()
        except grpc.aio.AioRpcError as error:
            raise self._why(error) from None
        except asyncio.CancelledError:
            if _is_cancelled():
                raise
            raise StreamBroken(f"{self.peer}: closed here") from None
        return None if frame is grpc.aio.EOF else bytes(frame)

    async def close(self) -> None:
        self._rpc.cancel()

    def _why(self, error: grpc.aio.AioRpcError) -> CallError | StreamBroken:
        if is_from_handler(error.trailing_metadata()):
            return from_rpc_error(self.peer, error)
        return StreamBroken(f"{self.peer}: {error.details()}")

    async def _ended(self) -> CallError | StreamBroken:
        """Why a stream that can't be written to any more has ended."""
        if self._rpc.cancelled():
            return StreamBroken(f"{self.peer}: closed here")
        code, text = await self._rpc.code(), await self._rpc.details()
        metadata = await self._rpc.trailing_metadata()
        if is_from_handler(metadata):
            return handler_error(code, text, metadata)
        return StreamBroken(f"{self.peer}: {text or 'ended'}")
