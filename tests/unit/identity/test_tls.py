"""Tests for TLS on non-gRPC sockets, including certificate renewal and root rotation."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.identity import Caller, Role, manager_host
from skep.errors import Rejected
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, write_identity
from skep.identity.adapters.tls import TlsContexts, identify_peer, open_identity
from skep.identity.certificates import KeyPair
from tests.support.identities import Identities

LIMIT_S = 20.0


class IdentityServer:
    """A listener that responds with the client's identity."""

    def __init__(self, port: int) -> None:
        self.port = port

    async def request(self, contexts: TlsContexts, host: str | None) -> tuple[str, Caller]:
        """Return the server's response and the server's identity."""
        context = contexts.client()
        context.check_hostname = host is not None
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", self.port, ssl=context, server_hostname=host or ""
        )
        try:
            peer_certificate = writer.get_extra_info("ssl_object").getpeercert(True)
            output = (await reader.read()).decode()
            if not output:
                raise ConnectionResetError("refused")
            return output, identify_peer(peer_certificate)
        finally:
            writer.close()


@asynccontextmanager
async def serve(contexts: TlsContexts) -> AsyncIterator[IdentityServer]:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        caller = identify_peer(writer.get_extra_info("ssl_object").getpeercert(True))
        writer.write(caller.identity.uri.encode())
        writer.close()

    server = await asyncio.start_server(greet, "127.0.0.1", 0, ssl=contexts.server())
    async with server:
        yield IdentityServer(server.sockets[0].getsockname()[1])


def manager_and_worker(identities: Identities) -> tuple[Credentials, Credentials]:
    return identities.credentials(Role.MANAGER, "m1"), identities.credentials(Role.WORKER, "w1")


def test_peers_authenticate_each_other(tmp_path: Path) -> None:
    identities = Identities(tmp_path)
    manager, worker = manager_and_worker(identities)

    async def test() -> None:
        async with asyncio.timeout(LIMIT_S), serve(TlsContexts(manager)) as server:
            output, peer = await server.request(
                TlsContexts(worker), manager_host(identities.cluster_id)
            )
            assert output == "spiffe://c1/worker/w1"
            assert peer.identity == manager.identity
            # The serial number matches the one that gRPC reports.
            expected = certificates.read_caller((manager.directory / "cert.pem").read_bytes())
            assert (peer.serial, peer.expires_at_ns) == (expected.serial, expected.expires_at_ns)
        async with asyncio.timeout(LIMIT_S), serve(TlsContexts(worker)) as server:
            with pytest.raises(ssl.SSLCertVerificationError):
                await server.request(TlsContexts(manager), manager_host(identities.cluster_id))

    asyncio.run(test())


def test_certificate_from_another_ca_is_rejected(tmp_path: Path) -> None:
    identities, other_identities = Identities(tmp_path / "a"), Identities(tmp_path / "b")
    manager, _ = manager_and_worker(identities)
    stranger = other_identities.credentials(Role.MANAGER, "m1")
    (stranger.directory / "ca.pem").write_bytes(identities.authority.roots)
    assert stranger.refresh()

    async def test() -> None:
        async with asyncio.timeout(LIMIT_S), serve(TlsContexts(manager)) as server:
            with pytest.raises(OSError):
                await server.request(TlsContexts(stranger), None)

    asyncio.run(test())


@pytest.mark.slow
def test_listener_picks_up_renewed_certificate_and_new_roots(tmp_path: Path) -> None:
    identities, rotated = Identities(tmp_path / "a"), Identities(tmp_path / "b")
    manager, worker = manager_and_worker(identities)
    new_worker = rotated.credentials(Role.WORKER, "w2")
    host = manager_host(identities.cluster_id)

    async def test() -> None:
        contexts = TlsContexts(manager)
        async with asyncio.timeout(LIMIT_S), serve(contexts) as server:
            _, before = await server.request(TlsContexts(worker), host)
            directory = rotated.make(Role.MANAGER, "m1")
            for name in ("key.pem", "cert.pem", "ca.pem"):
                (manager.directory / name).write_bytes((directory / name).read_bytes())
            assert manager.refresh()
            _, after = await server.request(TlsContexts(new_worker), host)
            assert after.serial != before.serial
            # Neither side trusts the removed root any longer.
            with pytest.raises(OSError):
                await server.request(TlsContexts(worker), host)

    asyncio.run(test())


def test_cross_signed_root_is_trusted_via_old_root(tmp_path: Path) -> None:
    identities, rotated = Identities(tmp_path / "a"), Identities(tmp_path / "b")
    old_root = KeyPair(identities.authority.certificate, identities.authority.key)
    bridge = certificates.cross_sign(old_root, rotated.authority.certificate)
    both = identities.authority.roots + rotated.authority.roots
    rotated.authority = replace(rotated.authority, roots=both, cross_signed=bridge)
    manager, worker = (
        rotated.credentials(Role.MANAGER, "m1"),
        identities.credentials(Role.WORKER, "w1"),
    )

    async def test() -> None:
        async with asyncio.timeout(LIMIT_S), serve(TlsContexts(manager)) as server:
            output, _ = await server.request(
                TlsContexts(worker), manager_host(identities.cluster_id)
            )
            assert output == "spiffe://c1/worker/w1"

    asyncio.run(test())


def test_identity_directory_is_private_and_errors_are_reported(tmp_path: Path) -> None:
    identities = Identities(tmp_path)
    directory = identities.make(Role.WORKER, "w1")
    assert directory.stat().st_mode & 0o777 == 0o700
    assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}
    with pytest.raises(Rejected, match="has no identity yet"):
        Credentials(tmp_path / "nowhere")
    (directory / "identity.json").write_text("{}")
    with pytest.raises(Rejected, match=r"identity\.json: "):
        Credentials(directory)


def test_renewal_keeps_private_key(tmp_path: Path) -> None:
    identities = Identities(tmp_path)
    credentials = identities.credentials(Role.WORKER, "w1")
    version, key = credentials.version, credentials.tls_material.key
    issued = identities.issue(Role.WORKER, "w1", certificates.public_key(key))
    write_identity(credentials.directory, issued)
    assert credentials.refresh()
    assert (credentials.version, credentials.tls_material.key) == (version + 1, key)
    assert not credentials.refresh()
    credentials.set_extra_chain(identities.authority.served_chain)
    assert credentials.tls_material.chain.endswith(identities.authority.served_chain)
    assert credentials.for_renewal().tls_material.chain == issued.renewal


@pytest.mark.slow
@pytest.mark.parametrize("name", ["key.pem", "cert.pem", "ca.pem", "identity.json"])
@pytest.mark.parametrize("corruption", ["missing", "empty", "garbage", "folder"])
def test_corrupt_identity_error_explains_how_to_rejoin(
    tmp_path: Path, name: str, corruption: str
) -> None:
    directory = Identities(tmp_path).make(Role.WORKER, "w1")
    assert open_identity(directory).identity.name == "w1"
    path = directory / name
    path.unlink()
    match corruption:
        case "empty":
            path.write_bytes(b"")
        case "garbage":
            path.write_bytes(b"\xffgarbage")
        case "folder":
            path.mkdir()
    with pytest.raises(
        Rejected, match=r"cannot load the node identity .*skep leave --force, then skep join"
    ):
        open_identity(directory)
