"""The gRPC server: authentication, authorization and dispatch to handlers."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from skep.domain.base import replace
from skep.domain.compatibility import EarlierRelease
from skep.domain.identity import Caller, Role, caller_of, current_caller
from skep.errors import BudgetExceeded, CallError, Code, Rejected, StreamBroken
from skep.identity.adapters.credentials import Credentials, FixedCredentials
from skep.identity.certificates import read_caller
from skep.rpc.errors import abort, grpc
from skep.rpc.standard import StandardServices
from skep.runtime.env import CallHandler, Listener, Meter, Service, Stream, StreamHandler

# Large enough for an assignment chunk or a full stack file, but too small to stall the event loop.
MESSAGE_LIMIT_BYTES = 8 * 1024 * 1024
# The protobuf and JSON parsers cannot be interrupted. The largest config fits, even in base64.
CONVERSION_LIMIT_BYTES = 1536 * 1024
# A small message is converted before authorization, so that a denial is logged with its subject.
PREAUTH_LIMIT_BYTES = 1024
STOP_GRACE_S = 0.5

OPTIONS = (
    ("grpc.max_receive_message_length", MESSAGE_LIMIT_BYTES),
    ("grpc.max_send_message_length", MESSAGE_LIMIT_BYTES),
    # Detect a dead peer that sends no RST within seconds, rather than the hours that TCP takes.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.enable_http_proxy", 0),
)
_SERVER_OPTIONS = (
    *OPTIONS,
    # By default, two processes can silently share a port and each receive half of the calls.
    ("grpc.so_reuseport", 0),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 4_000),
    # Without this, a client that sends nothing holds its connection forever.
    ("grpc.server_handshake_timeout_ms", 5_000),
    # Idle connections are not pinged, so this is the only way to drop clients that have gone away.
    ("grpc.max_connection_idle_ms", 600_000),
)

# The metadata key for the original caller of a forwarded call. gRPC requires the "-bin" suffix for
# binary values.
CALLER = "skep-caller-bin"
# The prefix of a method's path that marks a call as MessagePack; the default is protobuf. gRPC
# normally signals this with a content type suffix, which cannot be set from Python. A server of a
# release before 0.4.0 does not know these paths, so it cannot act on a request that it misreads.
MSGPACK = "/msgpack."
# How clients of those releases marked their calls.
_EARLIER_MSGPACK = ("skep-encoding", "msgpack")
# Marks a unary call as JSON. Used by short-lived commands and by clients without protobuf.
JSON = ("skep-encoding", "json")


async def listen(
    address: str,
    service: Service,
    reflected_services: tuple[str, ...],
    credentials: Credentials | FixedCredentials | None,
) -> Listener:
    """Start a server on "host:port" or "unix:/path". Raise OSError if the address is in use."""
    gate = _AccessControl(service, is_open=credentials is None and service.authorize is None)
    server = grpc.aio.server(options=_SERVER_OPTIONS)
    server.add_generic_rpc_handlers(
        (_Handler(service, gate), StandardServices(reflected_services, gate.wrap_handler))
    )
    try:
        if credentials is None:
            port = server.add_insecure_port(address)
        else:
            port = server.add_secure_port(address, _server_credentials(credentials))
    except RuntimeError as error:
        raise OSError(f"cannot listen on {address}: {error}") from None
    await server.start()
    if not address.startswith("unix:"):
        address = f"{address.rpartition(':')[0]}:{port}"
    return _GrpcListener(server, address)


def _server_credentials(credentials: Credentials | FixedCredentials) -> grpc.ServerCredentials:
    """Return credentials that use the latest certificate for each new connection."""
    loaded_version = credentials.version

    def configuration() -> Any:
        key, chain, roots = credentials.tls_material
        return grpc.ssl_server_certificate_configuration([(key, chain)], roots)

    # Called from a gRPC thread for every handshake.
    def fetch() -> Any:
        nonlocal loaded_version
        if loaded_version == credentials.version:
            return None
        loaded_version = credentials.version
        return configuration()

    return grpc.dynamic_ssl_server_credentials(configuration(), fetch, True)


class _AccessControl:
    """Authenticates and authorizes every call, including health checks."""

    def __init__(self, service: Service, *, is_open: bool) -> None:
        self._recognize = service.authenticate
        self._authorize = service.authorize
        self._guard = service.guard
        self._is_open = is_open
        self.meter = service.meter

    async def check(self, method: str, context: Any, request: bytes = b"") -> None:
        """Authenticate and authorize a call, and abort it if either fails."""
        if self._is_open:
            return
        try:
            await self.identify(method, context)
            # Denied calls also use CPU time, so charge for them.
            await self.meter.charge(self.authorize(method, request), len(request))
        except (CallError, Rejected) as error:
            await abort(method, context, error)

    async def identify(self, method: str, context: Any) -> None:
        """Set the current caller. Raise CallError or Rejected if authentication fails."""
        current_caller.set(_caller_of(method, context))
        if self._recognize is not None:
            await self._recognize()

    async def authorize(self, method: str, request: bytes = b"") -> None:
        """Raise CallError unless the current caller is allowed to send this request."""
        if self._authorize is not None:
            self._authorize(method, request)

    def wrap_handler(self, method: str, handler: Any) -> Any:
        """Wrap a third-party handler so that its calls are authorized and metered."""
        kinds = (handler.request_streaming, handler.response_streaming)
        name = "_".join("stream" if is_stream else "unary" for is_stream in kinds)
        run = getattr(handler, name)

        async def admit(message: Any) -> Any:
            await self.meter.wait()
            await self.authorize(method, message.SerializeToString())
            return message

        async def serve(request: Any, context: Any) -> Any:
            if handler.request_streaming:
                response = run((await admit(message) async for message in request), context)
            else:
                response = run(await admit(request), context)
            if not hasattr(response, "__aiter__"):
                return await response
            async for message in response:
                await context.write(message)
            return None

        async def guarded(request: Any, context: Any) -> Any:
            await self.check(method, context)

            def charge(_stream: Stream) -> Awaitable[Any]:
                return self.meter.charge(serve(request, context))

            guard = self._guard if handler.response_streaming else None
            try:
                return await (guard(charge) if guard else charge)(_ServerStream(context))
            except CallError as error:
                await abort(method, context, error)
            return None

        return handler._replace(**{name: guarded})


def _caller_of(method: str, context: Any) -> Caller | None:
    certificates = context.auth_context().get("x509_pem_cert")
    if not certificates:
        return None
    sender = replace(read_caller(certificates[0]), address=context.peer())
    return caller_of(method, sender, dict(context.invocation_metadata()).get(CALLER, b""))


class _GrpcListener:
    def __init__(self, server: grpc.aio.Server, address: str) -> None:
        self._server = server
        self._address = address

    @property
    def address(self) -> str:
        return self._address

    async def close(self) -> None:
        await self._server.stop(STOP_GRACE_S)


class _Handler(grpc.GenericRpcHandler):
    """Looks up the handler for a call by its full method name and message encoding."""

    def __init__(self, service: Service, gate: _AccessControl) -> None:
        self._service = service
        self._gate = gate
        self._handlers: dict[str, Any] = {
            method: grpc.unary_unary_rpc_method_handler(_serve_call(method, handler, gate))
            for method, handler in service.calls.items()
        } | {
            method: grpc.stream_stream_rpc_method_handler(_serve_stream(method, handler, gate))
            for method, handler in service.streams.items()
        }

    def service(self, handler_call_details: Any) -> Any:
        path: str = handler_call_details.method
        if path.startswith(MSGPACK):
            method = path.removeprefix(MSGPACK)
            return self._handlers.get(method) or _reject_call(
                method, CallError(Code.UNIMPLEMENTED, f"unknown method {method[:100]!r}")
            )
        method = path.removeprefix("/")
        if _EARLIER_MSGPACK in handler_call_details.invocation_metadata:
            reason = str(EarlierRelease("the server rejected the call because the caller runs"))
            # Without this detail, such a client takes the error for a broken connection.
            error = CallError(Code.FAILED_PRECONDITION, reason, {"said": "1"})
            return _reject_call(method, error)
        if (handler := self._handlers.get(method)) is None:
            return None
        from skep.api.methods import METHODS

        if method not in METHODS:
            return handler  # Forwarded calls only come from managers, which use MessagePack.
        if method in self._service.calls:
            is_json = JSON in handler_call_details.invocation_metadata
            # Importing protobuf takes as long as starting Python.
            converter = importlib.import_module(
                f"skep.rpc.{'jsoncalls' if is_json else 'protobuf_codec'}"
            )
            if not is_json:
                converter.prepare()
            serve = _serve_converted_call(
                method, self._service.calls[method], self._gate, converter
            )
            return grpc.unary_unary_rpc_method_handler(serve)
        from skep.rpc import protobuf_codec

        protobuf_codec.prepare()

        def handle(stream: Stream) -> Awaitable[None]:
            convert = partial(_convert_request, self._gate.meter)
            pause = partial(_pause, self._gate.meter)
            return self._service.streams[method](
                protobuf_codec.ProtobufStream(stream, method, convert, pause)
            )

        return grpc.stream_stream_rpc_method_handler(_serve_stream(method, handle, self._gate))


def _reject_call(method: str, error: CallError) -> Any:
    """Return a handler that fails a unary or streaming call without reading its requests."""

    async def serve(_requests: Any, context: Any) -> None:
        await abort(method, context, error)

    return grpc.stream_stream_rpc_method_handler(serve)


def _serve_call(
    method: str, handler: CallHandler, gate: _AccessControl
) -> Callable[[bytes, Any], Awaitable[bytes]]:
    async def serve(request: bytes, context: Any) -> bytes:
        await gate.check(method, context, request)
        try:
            response = await handler(request)
            gate.meter.hold_response_in_task(len(response))
            return response
        except Exception as error:
            await abort(method, context, error)
            raise AssertionError("abort returned") from error

    return serve


def _serve_stream(
    method: str, handler: StreamHandler, gate: _AccessControl
) -> Callable[[Any, Any], Awaitable[None]]:
    async def serve(_requests: Any, context: Any) -> None:
        await gate.check(method, context)
        try:
            await handler(_ServerStream(context))
        except StreamBroken:
            return
        except Exception as error:
            await abort(method, context, error)

    return serve


def _serve_converted_call(
    method: str, handler: CallHandler, gate: _AccessControl, converter: Any
) -> Callable[[bytes, Any], Awaitable[bytes]]:
    """Return a handler that converts requests and responses using the `converter` module."""

    async def handle(data: bytes) -> bytes:
        if len(data) > PREAUTH_LIMIT_BYTES:
            await gate.authorize(method)
        try:
            request = await _convert_request(
                gate.meter, partial(converter.decode_request, method), data
            )
        except Rejected:
            await gate.authorize(method)
            raise
        await gate.authorize(method, request)
        response = await handler(request)
        gate.meter.hold_response_in_task(len(response))
        return bytes(await converter.encode_response(method, response, partial(_pause, gate.meter)))

    async def serve(data: bytes, context: Any) -> bytes:
        try:
            await gate.identify(method, context)
            return await gate.meter.charge(handle(data), len(data))
        except Exception as error:
            await abort(method, context, error)
            raise AssertionError("abort returned") from error

    return serve


async def _pause(meter: Meter) -> None:
    """Let other callers run. This never fails, because the call may have taken effect."""
    await asyncio.sleep(0)
    with contextlib.suppress(CallError):
        await meter.wait()


async def _convert_request(meter: Meter, convert: Callable[[bytes], bytes], data: bytes) -> bytes:
    """Convert a protobuf or JSON message to MessagePack, subject to the caller's resource
    limits.
    """
    caller = current_caller.get()
    is_trusted = caller is None or caller.identity.role in (Role.ADMIN, Role.MANAGER)
    if not is_trusted and len(data) > CONVERSION_LIMIT_BYTES:
        raise BudgetExceeded(
            f"message size of {len(data)} bytes exceeds the limit of {CONVERSION_LIMIT_BYTES} for "
            "protobuf and JSON; split it into smaller requests"
        )
    await meter.wait()
    return meter.run_limited(partial(convert, data))


class _ServerStream:
    def __init__(self, context: Any) -> None:
        self._context = context
        self.peer = str(context.peer())
        self.certificate = bytes(next(iter(context.auth_context().get("x509_pem_cert", ())), b""))

    async def send(self, frame: bytes) -> None:
        try:
            await self._context.write(frame)
        except (grpc.aio.AioRpcError, grpc.aio.UsageError, grpc.aio.InternalError) as error:
            raise StreamBroken(f"{self.peer}: {error}") from None

    async def receive(self) -> bytes | None:
        try:
            frame = await self._context.read()
        except (grpc.aio.AioRpcError, grpc.aio.UsageError, grpc.aio.InternalError) as error:
            raise StreamBroken(f"{self.peer}: {error}") from None
        return None if frame is grpc.aio.EOF else bytes(frame)

    async def close(self) -> None:
        """Do nothing. The stream closes when the handler returns."""
