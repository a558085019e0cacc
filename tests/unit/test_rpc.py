"""Tests that the gRPC adapter fulfills the `Transport` contract over real sockets."""

from __future__ import annotations

import asyncio
import gc
import socket
import struct
import subprocess
import sys
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from skep.client.execution import Execution
from skep.errors import CallError, Code, Rejected, Retryable, StreamBroken
from skep.manager.orchestration.identity.permissions import SERVICES
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import CallHandler, Channel, Service, Stream, StreamHandler
from tests.support.deadlines import DEADLINE_S, run


async def respond(request: bytes) -> bytes:
    match request:
        case b"rejected":
            raise Rejected("spec.name: too long", field="spec.name")
        case b"retryable":
            raise Retryable("the queue is full")
        case b"call error":
            raise CallError(Code.NOT_FOUND, "no such thing", {"leader": "127.0.0.1:1"})
        case b"fault":
            raise ZeroDivisionError("oops")
    return request[::-1]


class Slow:
    """A handler that signals when a call arrives, and then outlives the caller's connection."""

    def __init__(self) -> None:
        self.has_arrived = asyncio.Event()

    async def __call__(self, request: bytes) -> bytes:
        self.has_arrived.set()
        await asyncio.sleep(DEADLINE_S)
        return request


async def double(stream: Stream) -> None:
    while (frame := await stream.receive()) is not None:
        if frame == b"leave":
            raise CallError(Code.FAILED_PRECONDITION, "not here", {"leader": "127.0.0.1:2"})
        if frame == b"end":
            return
        await stream.send(frame * 2)


@asynccontextmanager
async def serve(
    address: str = "127.0.0.1:0",
    slow: Slow | None = None,
    guard: Callable[[StreamHandler], StreamHandler] | None = None,
) -> AsyncIterator[tuple[str, Channel]]:
    transport = GrpcTransport(("skep.v1.Control",))
    calls: dict[str, CallHandler] = {"test.Test/Answer": respond}
    if slow is not None:
        calls["test.Test/Slow"] = slow
    service = Service(calls, {"test.Test/Double": double}, guard=guard)
    listener = await transport.listen(address, service)
    channel = transport.channel(listener.address)
    try:
        yield listener.address, channel
    finally:
        await channel.close()
        await listener.close()


def test_calls_and_streams_carry_bytes_both_ways(tmp_path: Path) -> None:
    async def test(address: str) -> None:
        async with serve(address) as (_, channel):
            assert await channel.call("test.Test/Answer", b"abc", deadline_s=DEADLINE_S) == b"cba"
            stream = await channel.open("test.Test/Double", deadline_s=DEADLINE_S)
            await stream.send(b"x")
            assert await stream.receive() == b"xx"
            await stream.send(b"end")
            assert await stream.receive() is None

    run(test("127.0.0.1:0"))
    run(test(f"unix:{tmp_path}/s.sock"))


@pytest.mark.parametrize(
    ("request_", "code", "text", "details"),
    [
        (b"rejected", Code.INVALID_ARGUMENT, "spec.name: too long", {"field": "spec.name"}),
        (b"retryable", Code.UNAVAILABLE, "the queue is full", {}),
        (b"call error", Code.NOT_FOUND, "no such thing", {"leader": "127.0.0.1:1"}),
        (b"fault", Code.INTERNAL, "internal error: ZeroDivisionError: oops", {}),
    ],
)
def test_handler_exception_maps_to_call_error(
    request_: bytes, code: Code, text: str, details: dict[str, str]
) -> None:
    async def test() -> None:
        async with serve() as (_, channel):
            with pytest.raises(CallError) as caught:
                await channel.call("test.Test/Answer", request_, deadline_s=DEADLINE_S)
            assert (caught.value.code, caught.value.message) == (code, text)
            assert caught.value.details == details

    run(test())


def test_execution_can_be_resized_during_a_send() -> None:
    async def test() -> None:
        async with serve() as (_, channel):
            execution = Execution(await channel.open("test.Test/Double", deadline_s=DEADLINE_S))
            await asyncio.gather(execution.send(bytes(1 << 20)), execution.resize(24, 80))
            await execution.end_input()
            for _ in range(3):
                assert await execution.stream.receive()
            await execution.close()

    run(test())


def test_call_without_response_is_an_error() -> None:
    async def test() -> None:
        async with serve() as (_, channel):
            with pytest.raises(CallError, match="without a response") as caught:
                await channel.call("test.Test/Double", b"end", deadline_s=DEADLINE_S)
            assert caught.value.code is Code.UNKNOWN

    run(test())


def test_server_error_ends_stream_with_details() -> None:
    async def test() -> None:
        async with serve() as (_, channel):
            stream = await channel.open("test.Test/Double", deadline_s=DEADLINE_S)
            await stream.send(b"leave")
            with pytest.raises(CallError, match="not here") as caught:
                await stream.receive()
            assert caught.value.details == {"leader": "127.0.0.1:2"}
            with pytest.raises(CallError, match="not here"):
                await stream.send(b"more")

    run(test())


def test_failed_send_does_not_hide_final_frames_or_error() -> None:
    async def keep_sending(stream: Stream) -> None:
        while True:
            await stream.send(b"late")

    async def test() -> None:
        async with serve() as (_, channel):
            stream = await channel.open("test.Test/Double", deadline_s=DEADLINE_S)
            await stream.send(b"x")
            await stream.send(b"leave")
            with pytest.raises(StreamBroken):
                await keep_sending(stream)
            assert await stream.receive() == b"xx"
            with pytest.raises(CallError, match="not here"):
                await stream.receive()

    run(test())


def test_unreachable_server_differs_from_deadline_exceeded() -> None:
    async def test() -> None:
        missing = GrpcTransport().channel("127.0.0.1:1")
        with pytest.raises(CallError) as caught:
            await missing.call("test.Test/Answer", b"", deadline_s=DEADLINE_S)
        assert caught.value.code is Code.UNAVAILABLE
        with pytest.raises(CallError) as caught:
            await missing.open("test.Test/Double", deadline_s=DEADLINE_S)
        assert caught.value.code is Code.UNAVAILABLE
        await missing.close()
        nowhere = GrpcTransport().channel("nowhere.invalid:1")
        with pytest.raises(CallError) as caught:
            await nowhere.call("test.Test/Answer", b"", deadline_s=DEADLINE_S)
        assert caught.value.code is Code.UNAVAILABLE
        await nowhere.close()
        async with serve(slow=Slow()) as (_, channel):
            with pytest.raises(CallError) as caught:
                await channel.call("test.Test/Slow", b"", deadline_s=0.1)
            assert caught.value.code is Code.DEADLINE_EXCEEDED
            with pytest.raises(CallError) as caught:
                await channel.call("test.Test/Nothing", b"", deadline_s=DEADLINE_S)
            assert caught.value.code is Code.UNIMPLEMENTED

    run(test())


def test_server_shutdown_leaves_calls_unknown_and_streams_broken() -> None:
    async def test() -> None:
        transport = GrpcTransport()
        slow = Slow()
        service = Service({"test.Test/Slow": slow}, {"test.Test/Double": double})
        listener = await transport.listen("127.0.0.1:0", service)
        channel = transport.channel(listener.address)
        stream = await channel.open("test.Test/Double", deadline_s=DEADLINE_S)
        await stream.send(b"x")
        assert await stream.receive() == b"xx"
        call = asyncio.ensure_future(channel.call("test.Test/Slow", b"", deadline_s=DEADLINE_S))
        await slow.has_arrived.wait()
        await listener.close()
        with pytest.raises(CallError) as caught:
            await call
        assert caught.value.code is Code.UNKNOWN
        with pytest.raises(StreamBroken):
            await stream.receive()
        await channel.close()

    run(test())


@pytest.mark.parametrize("is_reset", [False, True])
def test_broken_connection_leaves_call_outcome_unknown(is_reset: bool) -> None:
    """The connections of a killed manager are reset if they have unread data."""

    async def test() -> None:
        slow = Slow()
        async with serve(slow=slow) as (address, _):
            host, _, port = address.rpartition(":")
            cut = asyncio.Event()

            async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                upstream_reader, upstream_writer = await asyncio.open_connection(host, int(port))
                forwarding = [
                    asyncio.ensure_future(forward(reader, upstream_writer)),
                    asyncio.ensure_future(forward(upstream_reader, writer)),
                ]
                await cut.wait()
                for task in forwarding:
                    task.cancel()
                if is_reset:
                    connection = writer.get_extra_info("socket")
                    linger = struct.pack("ii", 1, 0)
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                writer.transport.abort()
                upstream_writer.close()

            listener = await asyncio.start_server(proxy, "127.0.0.1", 0)
            proxy_port = listener.sockets[0].getsockname()[1]
            channel = GrpcTransport().channel(f"127.0.0.1:{proxy_port}")
            call = asyncio.ensure_future(channel.call("test.Test/Slow", b"", deadline_s=DEADLINE_S))
            await slow.has_arrived.wait()
            cut.set()
            with pytest.raises(CallError) as caught:
                await call
            assert caught.value.code is Code.UNKNOWN, caught.value.message
            await channel.close()
            listener.close()

    run(test())


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)


def test_high_latency_manager_is_reachable() -> None:
    one_way_s = 0.7

    async def forward_with_delay(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        loop = asyncio.get_running_loop()
        while data := await reader.read(65536):
            loop.call_later(one_way_s, writer.write, data)

    async def test() -> None:
        async with serve() as (address, _):
            host, _, port = address.rpartition(":")
            finished = asyncio.Event()

            async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                upstream_reader, upstream_writer = await asyncio.open_connection(host, int(port))
                forwarding = asyncio.gather(
                    forward_with_delay(reader, upstream_writer),
                    forward_with_delay(upstream_reader, writer),
                )
                await finished.wait()
                forwarding.cancel()
                writer.transport.abort()
                upstream_writer.transport.abort()

            listener = await asyncio.start_server(proxy, "127.0.0.1", 0)
            proxy_port = listener.sockets[0].getsockname()[1]
            channel = GrpcTransport().channel(f"127.0.0.1:{proxy_port}")
            assert await channel.call("test.Test/Answer", b"x", deadline_s=DEADLINE_S)
            await channel.close()
            finished.set()
            listener.close()

    run(test())


def test_receive_can_be_canceled_and_fails_after_close() -> None:
    async def test() -> None:
        async with serve() as (_, channel):
            stream = await channel.open("test.Test/Double", deadline_s=DEADLINE_S)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await stream.receive()
            stream = await channel.open("test.Test/Double", deadline_s=DEADLINE_S)
            reader = asyncio.ensure_future(stream.receive())
            await stream.send(b"x")
            assert await reader == b"xx"
            reader = asyncio.ensure_future(stream.receive())
            await asyncio.sleep(0)
            await stream.close()
            with pytest.raises(StreamBroken):
                await reader

    run(test())


def test_canceled_reader_is_freed_immediately() -> None:
    """Otherwise its connection stays open until the next full garbage collection."""

    async def test() -> None:
        async with serve() as (_, channel):
            stream = await channel.open("test.Test/Double", deadline_s=DEADLINE_S)
            reader = asyncio.create_task(stream.receive())
            await asyncio.sleep(0)
            reader.cancel()
            await asyncio.wait((reader,))
            reader_ref = weakref.ref(reader)
            del reader
            await asyncio.sleep(0)
            assert reader_ref() is None

    run(test())


def test_closing_a_stream_and_its_channel_needs_no_garbage_collection() -> None:
    def is_connected(port: int) -> bool:
        tables = (path.read_text() for path in Path("/proc/net").glob("tcp*"))
        return any(f":{port:04X} 01 " in table for table in tables)

    async def test() -> None:
        async with serve() as (address, channel):
            port = int(address.rpartition(":")[2])
            stream = await channel.open("test.Test/Double", deadline_s=DEADLINE_S)
            await stream.send(b"x")
            assert await stream.receive() == b"xx"
            assert is_connected(port)
            await stream.close()
            await channel.close()
            async with asyncio.timeout(20.0):
                while is_connected(port):  # noqa: ASYNC110 - the kernel sends no event
                    await asyncio.sleep(0.01)

    gc.disable()
    try:
        run(test())
    finally:
        gc.enable()


def test_listen_fails_if_address_is_in_use() -> None:
    async def test() -> None:
        async with serve() as (address, _):
            with pytest.raises(OSError, match="cannot listen"):
                await GrpcTransport().listen(address, Service())

    run(test())


def test_health_and_reflection_are_served() -> None:
    async def test() -> None:
        async with serve() as (address, _), grpc.aio.insecure_channel(address) as channel:
            check: Callable[..., Awaitable[bytes]] = channel.unary_unary(
                "/grpc.health.v1.Health/Check"
            )
            data = await check(health_pb2.HealthCheckRequest().SerializeToString())
            health = health_pb2.HealthCheckResponse.FromString(data)
            assert health.status == health_pb2.HealthCheckResponse.SERVING
            reflect: Any = channel.stream_stream(
                "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
            )()
            request = reflection_pb2.ServerReflectionRequest(list_services="")
            await reflect.write(request.SerializeToString())
            listed = reflection_pb2.ServerReflectionResponse.FromString(await reflect.read())
            names = {service.name for service in listed.list_services_response.service}
            assert {"skep.v1.Control", "grpc.health.v1.Health"} <= names
            for name in SERVICES:
                request = reflection_pb2.ServerReflectionRequest(file_containing_symbol=name)
                await reflect.write(request.SerializeToString())
                response = reflection_pb2.ServerReflectionResponse.FromString(await reflect.read())
                assert response.file_descriptor_response.file_descriptor_proto, name
            reflect.cancel()

    run(test())


def test_health_watch_is_guarded_like_other_streams() -> None:
    """Health watches count toward a user's quota, and end when the user is removed."""
    should_reject = False

    def guard(handler: StreamHandler) -> StreamHandler:
        async def guarded(stream: Stream) -> None:
            if should_reject:
                raise CallError(Code.RESOURCE_EXHAUSTED, "too many streams")
            await handler(stream)

        return guarded

    async def test() -> None:
        nonlocal should_reject
        async with (
            serve(guard=guard) as (address, _),
            grpc.aio.insecure_channel(address) as channel,
        ):
            request = health_pb2.HealthCheckRequest().SerializeToString()
            watch: Any = channel.unary_stream("/grpc.health.v1.Health/Watch")
            first = watch(request)
            status = health_pb2.HealthCheckResponse.FromString(await first.read()).status
            assert status == health_pb2.HealthCheckResponse.SERVING
            should_reject = True
            with pytest.raises(grpc.aio.AioRpcError, match="too many streams") as caught:
                await watch(request).read()
            assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            first.cancel()

    run(test())


FORKS = """
import asyncio, os
from skep.rpc.errors import grpc

async def main():
    channel = grpc.aio.insecure_channel("127.0.0.1:1")
    channel.get_state(try_to_connect=True)
    for _ in range(3):
        child = os.fork()
        if not child:
            os._exit(0)
        os.waitpid(child, 0)
    await channel.close()

asyncio.run(main())
"""


@pytest.mark.slow
def test_grpc_fork_handlers_are_disabled() -> None:
    """Agents fork constantly, and gRPC's fork handlers sometimes crashed them.

    The handlers write to stderr when they run.
    """
    # Python 3.12 and later warn when a multithreaded process forks.
    command = (sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKS)
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "fork" not in result.stderr
