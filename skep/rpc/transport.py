"""The production implementation of `skep.runtime.env.Transport`, using grpc.aio.

The transport carries raw bytes. Callers and handlers do the encoding, so that the simulator
exercises it too. Every server supports gRPC health checks and reflection.

Callers need to know whether a failed call may have taken effect. Errors raised by the handler are
marked in the trailing metadata. Any other failure is a connection error: UNAVAILABLE if the request
was never sent, and UNKNOWN otherwise.

TCP connections use mutual TLS, and clients accept only managers. Unix sockets are unencrypted and
are protected by the permissions of their directory.
"""

from __future__ import annotations

import asyncio
import datetime
import time
import weakref
from typing import Any

from skep import portability
from skep.domain.identity import manager_host, original_caller
from skep.errors import NEEDS_IDENTITY, CallError, Code, StreamBroken, connection_error
from skep.identity.adapters.credentials import Credentials, FixedCredentials, IdentityMetadata
from skep.rpc.errors import (
    find_rejection,
    from_rpc_error,
    grpc,
    is_connect_failure,
)
from skep.rpc.server import CALLER, MSGPACK, OPTIONS, listen
from skep.runtime.env import Channel, Listener, Service, Stream

_CHANNEL_OPTIONS = (
    *OPTIONS,
    # Reconnect to a restarted manager within a second, instead of gRPC's default of two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Despite its name, this is the connect timeout. It must cover three or four intercontinental
    # round trips.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)

# gRPC's messages for a certificate with an untrusted root.
_UNTRUSTED_ROOT_ERRORS = (
    "self signed certificate in certificate chain",
    "unable to get local issuer",
)
# gRPC's messages for a certificate that is not valid according to the local clock.
_VALIDITY_ERRORS = ("certificate has expired", "certificate is not yet valid")


class GrpcTransport:
    """A `skep.runtime.env.Transport` over gRPC.

    `services` lists the proto services to expose through reflection. Connections are unencrypted
    unless `credentials` are given.
    """

    def __init__(
        self,
        services: tuple[str, ...] = (),
        credentials: Credentials | FixedCredentials | None = None,
    ) -> None:
        self._services = services
        self._credentials = credentials

    async def listen(self, address: str, service: Service) -> Listener:
        """Start a server on "host:port" or "unix:/path". Raise OSError if the address is in use."""
        credentials = None if address.startswith("unix:") else self._credentials
        return await listen(address, service, self._services, credentials)

    def channel(self, address: str) -> Channel:
        """Return a new channel to `address`."""
        credentials = None if address.startswith("unix:") else self._credentials
        return _GrpcChannel(address, address, credentials)

    def channel_via(self, address: str, target: str) -> Channel:
        """Return a new channel to `address` through `target`, the local end of a tunnel.

        It uses TLS even if `target` is a Unix socket.
        """
        return _GrpcChannel(address, target, self._credentials)


class _GrpcChannel:
    def __init__(
        self, address: str, target: str, credentials: Credentials | FixedCredentials | None
    ) -> None:
        self._address = address
        self._target = target
        self._credentials = credentials
        self._version = 0
        self._channel: grpc.aio.Channel | None = None

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        try:
            rpc: Any = self._get_channel().unary_unary(_path(method))
            response = await rpc(request, timeout=deadline_s, metadata=_metadata(method))
        except grpc.aio.AioRpcError as error:
            self._raise_if_certificate_error(error)
            raise from_rpc_error(self._address, error) from None
        except grpc.aio.UsageError as error:
            raise connection_error(Code.UNAVAILABLE, self._address, str(error)) from None
        if response is None:
            # A streaming method can finish successfully without sending a message.
            raise connection_error(
                Code.UNKNOWN, self._address, f"{method} finished without a response"
            )
        return bytes(response)

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        rpc: Any = self._get_channel().stream_stream(_path(method))(metadata=_metadata(method))
        try:
            async with asyncio.timeout(deadline_s):
                await rpc.wait_for_connection()
        except TimeoutError:
            rpc.cancel()
            raise connection_error(Code.UNAVAILABLE, self._address, "not responding") from None
        except grpc.aio.AioRpcError as error:
            self._raise_if_certificate_error(error)
            # No request has been sent yet, so even a broken connection is safe to retry.
            raise from_rpc_error(self._address, error, broken_code=Code.UNAVAILABLE) from None
        return _ClientStream(self._address, rpc)

    async def close(self) -> None:
        if self._channel is not None:
            channel, self._channel = self._channel, None
            await channel.close(None)

    def _get_channel(self) -> grpc.aio.Channel:
        portability.drop_late_grpc_events()
        if self._credentials is None:
            if self._channel is None:
                self._channel = grpc.aio.insecure_channel(self._target, options=_CHANNEL_OPTIONS)
                _avoid_call_cycles(self._channel)
            return self._channel
        if self._channel is None or self._version != self._credentials.version:
            # A channel keeps the certificate it was created with. Open streams hold a reference to
            # the old channel and keep working.
            self._version = self._credentials.version
            key, chain, roots = self._credentials.tls_material
            host = manager_host(self._credentials.identity.cluster_id)
            self._channel = grpc.aio.secure_channel(
                self._target,
                grpc.ssl_channel_credentials(roots, key, chain),
                options=(*_CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", host)),
            )
            _avoid_call_cycles(self._channel)
        return self._channel

    def _raise_if_certificate_error(self, error: grpc.aio.AioRpcError) -> None:
        """Raise a descriptive CallError if a certificate problem prevented the connection.

        Servers reject expired certificates without giving a reason. Connections that broke after
        being established are ignored here, because the call may have taken effect.
        """
        if not is_connect_failure(error):
            return
        if any(text in (error.details() or "") for text in _UNTRUSTED_ROOT_ERRORS):
            reason = (
                "the server's certificate is signed by an untrusted root: either it belongs to a "
                "different cluster, or the cluster has rotated its root CA and you need a new "
                "certificate"
            )
            raise connection_error(Code.UNAVAILABLE, self._address, reason) from None
        now = datetime.datetime.now().astimezone().isoformat(" ", "minutes")
        if any(text in (error.details() or "") for text in _VALIDITY_ERRORS):
            reason = (
                f"the server's certificate is not valid at the local time {now}: check this "
                "machine's clock ('timedatectl' shows whether it is synchronized)"
            )
            raise connection_error(Code.UNAVAILABLE, self._address, reason) from None
        if self._credentials is None and "Socket closed" in (error.details() or ""):
            reason = (
                "the server requires a client certificate: specify an identity directory, or set "
                "$SKEP_IDENTITY"
            )
            details = {NEEDS_IDENTITY: "true"}
            raise connection_error(Code.UNAVAILABLE, self._address, reason, details) from None
        metadata = None if self._credentials is None else self._credentials.metadata
        if metadata is not None and (
            reason := _explain_rejection(metadata, error.details() or "", now)
        ):
            raise connection_error(Code.UNAVAILABLE, self._address, reason) from None


def _avoid_call_cycles(channel: Any) -> None:
    """Let finished calls release their connection without a garbage collection.

    The channel tracks its calls in a weak set, which does not need the callback that causes the
    cycle; see findings/grpcio-aio-closed-channel-keeps-socket.sh.
    """
    if isinstance(calls := getattr(channel, "_active_calls", None), weakref.WeakSet):
        channel._register_call = calls.add


def _explain_rejection(metadata: IdentityMetadata, details: str, now: str) -> str:
    """Return a likely reason why the server rejected our certificate, or "" if there is none."""
    certificate = f"the certificate of {metadata.identity.role.value} {metadata.identity.name}"
    if metadata.expires_at_ns < time.time_ns():
        return f"{certificate} has expired according to this machine's clock ({now})"
    if "Socket closed" in details:
        return (
            "the server closed the connection; if this persists, it may be rejecting "
            f"{certificate}: check the server's clock"
        )
    return ""


def _path(method: str) -> str:
    """Return a method's HTTP/2 path. gRPC's standard services only use protobuf."""
    return f"/{method}" if method.startswith("grpc.") else f"{MSGPACK}{method}"


def _metadata(method: str) -> tuple[tuple[str, str | bytes], ...]:
    """Return a call's metadata, which names the original caller if the call is forwarded."""
    original = original_caller(method)
    return ((CALLER, original),) if original else ()


def _is_cancelled() -> bool:
    """Return whether the current task is being canceled.

    gRPC raises the same exception for a canceled stream and a canceled reader. Callers must not
    store the task in a variable: the task references the exception, which references the caller's
    frame, so the connection would stay open until the next full garbage collection.
    """
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


class _ClientStream:
    # Not available on the client side. The channel has already verified that the peer is a manager.
    certificate = b""

    def __init__(self, peer: str, rpc: Any) -> None:
        self.peer = peer
        self._open_rpc = rpc
        self._is_writable = True

    @property
    def _rpc(self) -> Any:
        if self._open_rpc is None:
            raise StreamBroken("connection closed locally", peer=self.peer)
        return self._open_rpc

    async def send(self, frame: bytes) -> None:
        if self._rpc.done():
            raise await self._final_error()
        if not self._is_writable:
            raise StreamBroken("the server closed the stream", peer=self.peer)
        try:
            # If the stream has ended, `write` replaces the remaining frames and the status with its
            # own error; see findings/grpcio-aio-late-write.sh.
            await self._rpc._cython_call.send_serialized_message(frame)
        except grpc.aio.InternalError:
            # This frame is lost, like any other in flight. `receive` still returns the rest.
            self._is_writable = False
        except asyncio.CancelledError:
            await self.close()
            raise

    async def receive(self) -> bytes | None:
        try:
            frame = await self._rpc.read()
        except grpc.aio.AioRpcError as error:
            raise self._convert_error(error) from None
        except asyncio.CancelledError:
            if _is_cancelled():
                raise
            raise StreamBroken("connection closed locally", peer=self.peer) from None
        return None if frame is grpc.aio.EOF else bytes(frame)

    async def close(self) -> None:
        # A call keeps its connection open until it is freed, even after its channel is closed. This
        # stream may be part of a reference cycle, and an idle process rarely collects garbage.
        rpc, self._open_rpc = self._open_rpc, None
        if rpc is not None:
            rpc.cancel()

    def _convert_error(self, error: grpc.aio.AioRpcError) -> CallError | StreamBroken:
        rejection = find_rejection(
            self.peer, error.code(), error.details(), error.trailing_metadata()
        )
        return rejection or StreamBroken(str(error.details()), peer=self.peer)

    async def _final_error(self) -> CallError | StreamBroken:
        """Return the error to raise when writing to a finished stream."""
        if self._rpc.cancelled():
            return StreamBroken("connection closed locally", peer=self.peer)
        code, text = await self._rpc.code(), await self._rpc.details()
        rejection = find_rejection(self.peer, code, text, await self._rpc.trailing_metadata())
        return rejection or StreamBroken(text or "stream closed", peer=self.peer)
