"""A real Traefik that a netproxy configures, and HTTP tasks behind it."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from skep.client.router_spec import Router, router_spec
from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, pairs
from skep.domain.messages.attach import ROUTER_SOCKET
from skep.domain.messages.endpoints import Endpoint, NetworkEntry, RouterFiles, ServiceEndpoints
from skep.domain.rows.objects import Attachment
from skep.domain.spec.service import PROCESS
from skep.netproxy.core.addressing import RelayAddressing
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.adapters.server import RouterServer
from skep.runtime.unixsocket import short_path
from tests.support.traefik import install_traefik
from tests.unit.netproxy.support import fresh_host

HTTP_PORT, HTTPS_PORT, TARGET = 8180, 8543, 8080
LIMIT_S = 60.0
OK = {b"HTTP/1.1 200 OK"}
INGRESS = NetworkId("ingress")
NETWORK = NetworkEntry(network_id=INGRESS, name="ingress", vni=1, subnet="", is_ingress=True)
LABELS = {
    "traefik.http.routers.a.rule": "Host(`a.org`)",
    "traefik.http.routers.a.entrypoints": "web,websecure",
    "traefik.http.services.a.loadbalancer.server.port": str(TARGET),
}


def run_scenario(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    asyncio.run(asyncio.wait_for(scenario(), LIMIT_S))


def insecure_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


class Web:
    """An HTTP task with keep-alive that responds once it has read the whole request body."""

    def __init__(self) -> None:
        self.host = fresh_host()
        self.connections: list[asyncio.StreamWriter] = []
        self.last_head = b""
        # Responses with the status 444 are held back.
        self.is_holding, self.can_respond = asyncio.Event(), asyncio.Event()

    async def start(self) -> Web:
        self._server = await asyncio.start_server(self._handle, self.host, TARGET)
        return self

    def kill(self) -> None:
        """Stop abruptly, like a process that does not handle the stop signal."""
        self._server.close()
        for writer in self.connections:
            writer.transport.abort()

    async def _handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(writer)
        try:
            while True:
                head = self.last_head = (await reader.readuntil(b"\r\n\r\n")).lower()
                length = head.partition(b"content-length: ")[2].partition(b"\r\n")[0]
                await reader.readexactly(int(length or 0))
                # The path selects the status code.
                code = head.split()[1].partition(b"/status/")[2] or b"200"
                if code == b"444":
                    self.is_holding.set()
                    await self.can_respond.wait()
                writer.write(b"HTTP/1.1 " + code + b" OK\r\nContent-Length: 0\r\n\r\n")
        except (EOFError, OSError):
            writer.close()


def service(name: str, *tasks: Web, **labels: str) -> ServiceEndpoints:
    """Return a service with these tasks. Label keys are prefixed with "traefik.http."."""
    endpoints = (
        Endpoint(
            task_id=TaskId(task.host),
            node_id=NodeId("here"),
            address=task.host,
            attachments=(Attachment(network_id=INGRESS, address=""),),
        )
        for task in tasks
    )
    return ServiceEndpoints(
        service_id=ServiceId(name),
        name=name,
        endpoints=tuple(endpoints),
        router_labels=pairs(LABELS | {f"traefik.http.{key}": text for key, text in labels.items()}),
        routed=(TARGET,),
        stack=name,
    )


def snapshot(
    version: int, *tasks: Web, others: tuple[ServiceEndpoints, ...] = ()
) -> ClusterSnapshot:
    """Return a snapshot with a "web" service that has these tasks, plus other services."""
    services = (service("web", *tasks), *others)
    return ClusterSnapshot(
        version, {entry.service_id: entry for entry in services}, {}, {INGRESS: NETWORK}
    )


async def send_requests(
    host: str,
    count: int,
    name: bytes = b"a.org",
    path: bytes = b"/",
    tls: ssl.SSLContext | None = None,
) -> set[bytes]:
    """Send `count` requests on one connection and return the distinct status lines."""
    reader, writer = await asyncio.open_connection(host, HTTPS_PORT if tls else HTTP_PORT, ssl=tls)
    status_lines = set()
    for _ in range(count):
        writer.write(b"POST %b HTTP/1.1\r\nHost: %b\r\nContent-Length: 2\r\n\r\nhi" % (path, name))
        head = await reader.readuntil(b"\r\n\r\n")
        length = head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0]
        await reader.readexactly(int(length))
        status_lines.add(head.partition(b"\r\n")[0])
    writer.close()
    return status_lines


async def wait_until_routed(host: str, name: bytes) -> None:
    """Wait until Traefik has loaded the rule for this host name."""
    while await send_requests(host, 1, name) != OK:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


@asynccontextmanager
async def routing(
    directory: Path, tasks: list[Web], *settings: tuple[str, str], trusted: tuple[str, ...] = ()
) -> AsyncIterator[tuple[RouterServer, str]]:
    """Run Traefik with routes to the tasks, and yield the netproxy's server and Traefik's
    address.
    """
    host = fresh_host()
    server = RouterServer(directory, RelayAddressing(32, 1), host)
    await server.start()
    server.set_files(RouterFiles(ports=(HTTP_PORT, HTTPS_PORT)))
    await server.update(snapshot(1, *tasks))
    router = Router(PROCESS, install_traefik(), HTTP_PORT, HTTPS_PORT, settings=settings)
    run = router_spec(router._replace(trusted_proxies=trusted), shares_machine=True).task.run
    texts = (*run.command, *run.args, run.working_dir)
    *command, working_dir = (
        text.replace("{{.Node.Address}}", host).replace("{{.Node.Router}}", str(directory))
        for text in texts
    )
    process = await asyncio.create_subprocess_exec(*command, cwd=working_dir)
    try:
        while not await server.has_limited_headers():  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await wait_until_routed(host, b"a.org")
        yield server, host
    finally:
        process.kill()
        await process.wait()
        server.close()
        for task in tasks:
            task.kill()


async def http_get(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, path: str) -> str:
    """Send a GET request and return the response body, leaving the connection open."""
    writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    length = next(line for line in head.splitlines() if line.startswith("Content-Length"))
    return (await reader.readexactly(int(length.split()[1]))).decode()


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[tuple[RouterServer, str]]:
    host = fresh_host()
    server = RouterServer(directory, RelayAddressing(32, 1), host)
    await server.start()
    try:
        yield server, host
    finally:
        server.close()


async def connect_as_router(directory: Path) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    with short_path(directory / ROUTER_SOCKET) as path:
        return await asyncio.open_unix_connection(path)
