"""Tests for the Docker API's HTTP server, using raw requests like third-party clients send."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import closing
from pathlib import Path

import pytest
import uvloop

from skep.domain.base import ClusterId
from skep.domain.identity import Identity, Role, current_caller
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import server_context
from skep.manager.api.dockerapi.adapters import halfclose
from skep.manager.api.dockerapi.adapters.http import BODY_LIMIT_BYTES, HttpServer
from skep.manager.api.dockerapi.messages import Request, Response, Upgrade, json_response
from skep.runtime.env import Stream
from tests.support.identities import Identities
from tests.support.silent_clients import overfill
from tests.unit.worker.engine.process.adapters.harness import DEADLINE_S, new_env

MANAGER = Identity(cluster_id=ClusterId("c1"), role=Role.MANAGER, name="n1")

Handler = Callable[[Request], Awaitable[Response | Upgrade]]


class Client:
    """A raw HTTP client on one connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def request(self, *lines: str, body: bytes = b"") -> bytes:
        """Send a request and return the response headers."""
        head = "\r\n".join((*lines, "Host: docker", "", ""))
        self.writer.write(head.encode() + body)
        return await self.reader.readuntil(b"\r\n\r\n")


def run_with_server(
    tmp_path: Path, handler: Handler, visit: Callable[[Client], Awaitable[None]]
) -> None:
    async def run() -> None:
        server = HttpServer(new_env(), handler, MANAGER)
        path = tmp_path / "docker.sock"
        server.listen_unix(path)
        try:
            assert path.stat().st_mode & 0o777 == 0o600
            reader, writer = await asyncio.open_unix_connection(path)
            with closing(writer):
                await asyncio.wait_for(visit(Client(reader, writer)), DEADLINE_S)
        finally:
            await server.close()
        assert not path.exists()

    uvloop.run(run())


def test_handler_receives_complete_request(tmp_path: Path) -> None:
    seen = []

    async def handler(request: Request) -> Response:
        caller = current_caller.get()
        assert caller is not None
        assert caller.identity == MANAGER
        seen.append(request)
        return json_response({"ID": "s1"}, 201)

    async def visit(client: Client) -> None:
        head = await client.request(
            "POST /v1.41/services/a%20b/update?version=7&x=%C3%BC HTTP/1.1",
            "Content-Length: 2",
            body=b"{}",
        )
        assert head.startswith(b"HTTP/1.1 201 ")
        assert b"Api-Version: 1." in head
        assert await client.reader.readexactly(11) == b'{"ID":"s1"}'
        # Some clients do not send Content-Length.
        lines = ("POST /x HTTP/1.1", "Transfer-Encoding: chunked")
        await client.request(*lines, body=b"2\r\n[]\r\n0\r\n\r\n")

    run_with_server(tmp_path, handler, visit)
    first, second = seen
    assert (first.method, first.path) == ("POST", "/v1.41/services/a b/update")
    assert (first.query, first.body) == ({"version": "7", "x": "ü"}, b"{}")
    assert second.body == b"[]"


def test_body_size_is_limited(tmp_path: Path) -> None:
    sizes = []

    async def handler(request: Request) -> Response:
        sizes.append(len(request.body))
        return Response()

    async def visit(client: Client) -> None:
        size = BODY_LIMIT_BYTES
        head = await client.request("POST /a HTTP/1.1", f"Content-Length: {size}", body=bytes(size))
        assert head.startswith(b"HTTP/1.1 200 ")
        # dockerd also omits Content-Type for an empty body.
        assert b"Content-Type" not in head
        # A chunked body does not declare its total size.
        chunk = f"{size + 1:x}\r\n".encode() + bytes(size + 1)
        head = await client.request("POST /b HTTP/1.1", "Transfer-Encoding: chunked", body=chunk)
        assert head.startswith(b"HTTP/1.1 413 ")
        assert b"exceeds the limit" in await client.reader.readuntil(b"}")

    run_with_server(tmp_path, handler, visit)
    assert sizes == [BODY_LIMIT_BYTES]


def test_expect_100_continue(tmp_path: Path) -> None:
    async def handler(request: Request) -> Response:
        return Response(body=request.body)

    async def visit(client: Client) -> None:
        head = await client.request("POST /a HTTP/1.1", "Expect: 100-continue", "Content-Length: 2")
        assert head == b"HTTP/1.1 100 Continue\r\n\r\n"
        client.writer.write(b"{}")
        assert (await client.reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
        assert await client.reader.readexactly(2) == b"{}"

    run_with_server(tmp_path, handler, visit)


def test_malformed_request_is_not_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def handler(request: Request) -> Response:
        return Response()

    async def visit(client: Client) -> None:
        await client.request("GET /_ping HTTP/1.1")
        # The body is longer than its Content-Length.
        sent = b"{}c2VjcmV0 =\r\n\r\n"
        head = await client.request("POST /secrets/create HTTP/1.1", "Content-Length: 2", body=sent)
        assert b" 400 " in head + await client.reader.read()

    run_with_server(tmp_path, handler, visit)
    assert "c2VjcmV0" not in caplog.text


def test_headers_are_sent_before_first_event(tmp_path: Path) -> None:
    arrived = asyncio.Event()

    async def events() -> AsyncGenerator[bytes, None]:
        await arrived.wait()
        yield b"{}\n"

    async def handler(request: Request) -> Response:
        return Response(chunks=events())

    async def visit(client: Client) -> None:
        assert b"chunked" in await client.request("GET /events HTTP/1.1")
        arrived.set()
        assert await client.reader.readuntil(b"0\r\n\r\n") == b"3\r\n{}\n\r\n0\r\n\r\n"

    run_with_server(tmp_path, handler, visit)


def test_half_closed_client_receives_remaining_output(tmp_path: Path) -> None:
    async def echo_uppercase(client: Stream) -> None:
        received = b""
        while (data := await client.receive()) is not None:
            received += data
        await client.send(received.upper())

    async def handler(request: Request) -> Upgrade:
        assert request.body == b'{"Tty":false}'
        return Upgrade("application/vnd.docker.raw-stream", echo_uppercase)

    async def visit(client: Client) -> None:
        upgrade = ("Connection: Upgrade", "Upgrade: tcp", "Content-Length: 13")
        head = await client.request("POST /exec/e1/start HTTP/1.1", *upgrade, body=b'{"Tty":false}')
        assert head.startswith(b"HTTP/1.1 101 ")
        client.writer.write(b"hello")
        client.writer.write_eof()
        assert await client.reader.read() == b"HELLO"

    run_with_server(tmp_path, handler, visit)


def test_stream_is_closed_when_client_disconnects(tmp_path: Path) -> None:
    closed = asyncio.Event()

    async def silence() -> AsyncGenerator[bytes, None]:
        try:
            await asyncio.Event().wait()
            yield b""
        finally:
            closed.set()

    async def handler(request: Request) -> Response:
        return Response(chunks=silence())

    async def visit(client: Client) -> None:
        await client.request("GET /events HTTP/1.1")
        client.writer.close()
        await closed.wait()

    run_with_server(tmp_path, handler, visit)


def create_tls(tmp_path: Path) -> tuple[Credentials, ssl.SSLContext]:
    """Return a manager's credentials and an admin's client context."""
    identities = Identities(tmp_path)
    manager = Credentials(Path(identities.bootstrap_manager("n1")))
    directory = Path(identities.make(Role.ADMIN, "ann"))
    context = ssl.create_default_context(cafile=str(directory / "ca.pem"))
    context.check_hostname = False
    context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    return manager, context


def test_browser_request_cannot_use_client_certificate(tmp_path: Path) -> None:
    manager, context = create_tls(tmp_path)
    seen = []

    async def handler(request: Request) -> Response:
        seen.append(request.path)
        return Response()

    async def run() -> None:
        server = HttpServer(new_env(), handler, MANAGER)
        port = server.listen_tls(("127.0.0.1", 0), server_context(manager.tls_material))
        lines = ("POST /page HTTP/1.1", "Origin: https://example.org", "Content-Length: 0")
        try:
            client = Client(*await asyncio.open_connection("127.0.0.1", port, ssl=context))
            with closing(client.writer):
                assert (await client.request(*lines)).startswith(b"HTTP/1.1 403 ")
                await client.reader.readuntil(b"}")
                assert (await client.request("GET /program HTTP/1.1")).startswith(b"HTTP/1.1 200 ")
        finally:
            await server.close()

    uvloop.run(asyncio.wait_for(run(), DEADLINE_S))
    assert seen == ["/program"]


def test_origin_forwarded_by_portainer_is_accepted_on_unix_socket(tmp_path: Path) -> None:
    async def handler(request: Request) -> Response:
        return Response()

    async def visit(client: Client) -> None:
        lines = ("POST /a HTTP/1.1", "Origin: https://portainer.example.org", "Content-Length: 0")
        assert (await client.request(*lines)).startswith(b"HTTP/1.1 200 ")

    run_with_server(tmp_path, handler, visit)


def test_long_query_and_headers_are_accepted(tmp_path: Path) -> None:
    """dockerode repeats the whole spec in the query, and registry credentials can be long too."""
    seen = []

    async def handler(request: Request) -> Response:
        seen.append((len(request.query["TaskTemplate"]), len(request.registry_auth)))
        return Response()

    async def visit(client: Client) -> None:
        long = 100_000 * "x"
        line = f"POST /services/x/update?TaskTemplate={long} HTTP/1.1"
        head = await client.request(line, f"X-Registry-Auth: {long}", "Content-Length: 0")
        assert head.startswith(b"HTTP/1.1 200 ")

    run_with_server(tmp_path, handler, visit)
    assert seen == [(100_000, 100_000)]


def test_only_accepted_clients_keep_their_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(halfclose, "HANDSHAKE_DEADLINE_S", 3600.0)
    manager, context = create_tls(tmp_path)

    async def handler(request: Request) -> Response:
        return Response(status=int(request.path.removeprefix("/")))

    async def run() -> None:
        server = HttpServer(new_env(), handler, MANAGER)
        port = server.listen_tls(("127.0.0.1", 0), server_context(manager.tls_material))
        try:
            client = Client(*await asyncio.open_connection("127.0.0.1", port, ssl=context))
            with closing(client.writer):
                assert (await client.request("GET /200 HTTP/1.1")).startswith(b"HTTP/1.1 200 ")
                await asyncio.to_thread(overfill, port)
                assert (await client.request("GET /400 HTTP/1.1")).startswith(b"HTTP/1.1 400 ")
                assert await client.reader.read() == b""
        finally:
            await server.close()

    uvloop.run(asyncio.wait_for(run(), DEADLINE_S))
