"""Tests for TLS connections that the client half-closes, as `docker exec` does."""

from __future__ import annotations

import asyncio
import socket
import ssl
from pathlib import Path
from typing import Any

import uvloop

from skep.domain.identity import Role
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import server_context
from skep.manager.api.dockerapi.adapters.halfclose import HalfClosingTls
from tests.support.identities import Identities
from tests.unit.worker.engine.process.adapters.harness import DEADLINE_S


class UppercaseEcho(asyncio.Protocol):
    """A protocol that echoes its input in uppercase after the client closes its write side."""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.received = b""

    def data_received(self, data: bytes) -> None:
        self.received += data

    def eof_received(self) -> bool:
        self.transport.write(self.received.upper())
        self.transport.close()
        return True


def test_half_closed_client_receives_output(tmp_path: Path) -> None:
    identities = Identities(tmp_path)
    manager = Credentials(Path(identities.bootstrap_manager("n1")))
    directory = Path(identities.make(Role.ADMIN, "ann"))

    def run_client(port: int) -> bytes:
        context = ssl.create_default_context(cafile=str(directory / "ca.pem"))
        context.check_hostname = False
        context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
        received = b""
        with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as plain:
            incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            tls = context.wrap_bio(incoming, outgoing)

            def exchange(step: Any, *args: Any) -> Any:
                while True:
                    try:
                        return step(*args)
                    except ssl.SSLWantReadError:
                        plain.sendall(outgoing.read())
                        incoming.write(plain.recv(65536))
                    finally:
                        if outgoing.pending:
                            plain.sendall(outgoing.read())

            exchange(tls.do_handshake)
            exchange(tls.write, b"hello")
            # Send close_notify without waiting for the server's.
            try:
                tls.unwrap()
            except ssl.SSLWantReadError:
                plain.sendall(outgoing.read())
            while data := plain.recv(65536):
                received += data
            incoming.write(received)
            return bytes(tls.read(100))

    async def run() -> bytes:
        loop = asyncio.get_running_loop()
        context = server_context(manager.tls_material)
        server = await loop.create_server(
            lambda: HalfClosingTls(context, UppercaseEcho), "127.0.0.1", 0
        )
        port = server.sockets[0].getsockname()[1]
        try:
            return await asyncio.wait_for(asyncio.to_thread(run_client, port), DEADLINE_S)
        finally:
            server.close()

    assert uvloop.run(run()) == b"HELLO"
