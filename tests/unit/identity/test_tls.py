"""TLS of sockets that gRPC doesn't serve, with renewed certificates and exchanged roots."""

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


class Served:
    """A listener that answers with the client's identity."""

    def __init__(self, port: int) -> None:
        self.port = port

    async def ask(self, contexts: TlsContexts, host: str | None) -> tuple[str, Caller]:
        """What it says, and who it is to us."""
        context = contexts.client()
        context.check_hostname = host is not None
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", self.port, ssl=context, server_hostname=host or ""
        )
        try:
            shown = writer.get_extra_info("ssl_object").getpeercert(True)
            output = (await reader.read()).decode()
            if not output:
                raise ConnectionResetError("refused")
            return output, identify_peer(shown)
        finally:
            writer.close()


@asynccontextmanager
async def served(contexts: TlsContexts) -> AsyncIterator[Served]:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        caller = identify_peer(writer.get_extra_info("ssl_object").getpeercert(True))
        writer.write(caller.identity.uri.encode())
        writer.close()

    server = await asyncio.start_server(greet, "127.0.0.1", 0, ssl=contexts.server())
    async with server:
        yield Served(server.sockets[0].getsockname()[1])


def pair(made: Identities) -> tuple[Credentials, Credentials]:
    return made.credentials(Role.MANAGER, "m1"), made.credentials(Role.WORKER, "w1")


def test_both_sides_know_each_other(tmp_path: Path) -> None:
    made = Identities(tmp_path)
    manager, worker = pair(made)

    async def test() -> None:
        async with asyncio.timeout(LIMIT_S), served(TlsContexts(manager)) as there:
            output, peer = await there.ask(TlsContexts(worker), manager_host(made.cluster_id))
            assert output == "spiffe://c1/worker/w1"
            assert peer.identity == manager.identity
            # The same number as in what gRPC shows.
            shown = certificates.read_caller((manager.directory / "cert.pem").read_bytes())
            assert (peer.serial, peer.expires_at_ns) == (shown.serial, shown.expires_at_ns)
        async with asyncio.timeout(LIMIT_S), served(TlsContexts(worker)) as there:
            with pytest.raises(ssl.SSLCertVerificationError):
                await there.ask(TlsContexts(manager), manager_host(made.cluster_id))

    asyncio.run(test())


def test_a_stranger_is_not_let_in(tmp_path: Path) -> None:
    made, others = Identities(tmp_path / "a"), Identities(tmp_path / "b")
    manager, _ = pair(made)
    stranger = others.credentials(Role.MANAGER, "m1")
    (stranger.directory / "ca.pem").write_bytes(made.authority.roots)
    assert stranger.refresh()

    async def test() -> None:
        async with asyncio.timeout(LIMIT_S), served(TlsContexts(manager)) as there:
            with pytest.raises(OSError):
                await there.ask(TlsContexts(stranger), None)

    asyncio.run(test())


def test_a_listener_goes_on_with_renewed_certificates_and_other_roots(tmp_path: Path) -> None:
    made, newer = Identities(tmp_path / "a"), Identities(tmp_path / "b")
    manager, worker = pair(made)
    late = newer.credentials(Role.WORKER, "w2")
    host = manager_host(made.cluster_id)

    async def test() -> None:
        contexts = TlsContexts(manager)
        async with asyncio.timeout(LIMIT_S), served(contexts) as there:
            _, before = await there.ask(TlsContexts(worker), host)
            folder = newer.make(Role.MANAGER, "m1")
            for name in ("key.pem", "cert.pem", "ca.pem"):
                (manager.directory / name).write_bytes((folder / name).read_bytes())
            assert manager.refresh()
            _, after = await there.ask(TlsContexts(late), host)
            assert after.serial != before.serial
            # The root that is gone is trusted no more, on either side.
            with pytest.raises(OSError):
                await there.ask(TlsContexts(worker), host)

    asyncio.run(test())


def test_a_cross_signed_root_is_known_to_who_knows_the_older_one(tmp_path: Path) -> None:
    made, newer = Identities(tmp_path / "a"), Identities(tmp_path / "b")
    older = KeyPair(made.authority.certificate, made.authority.key)
    bridge = certificates.cross_sign(older, newer.authority.certificate)
    both = made.authority.roots + newer.authority.roots
    newer.authority = replace(newer.authority, roots=both, cross_signed=bridge)
    manager, worker = newer.credentials(Role.MANAGER, "m1"), made.credentials(Role.WORKER, "w1")

    async def test() -> None:
        async with asyncio.timeout(LIMIT_S), served(TlsContexts(manager)) as there:
            output, _ = await there.ask(TlsContexts(worker), manager_host(made.cluster_id))
            assert output == "spiffe://c1/worker/w1"

    asyncio.run(test())


def test_a_folder_is_private_and_says_what_is_wrong_with_it(tmp_path: Path) -> None:
    made = Identities(tmp_path)
    folder = made.make(Role.WORKER, "w1")
    assert folder.stat().st_mode & 0o777 == 0o700
    assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o600}
    with pytest.raises(Rejected, match="has no identity yet"):
        Credentials(tmp_path / "nowhere")
    (folder / "identity.json").write_text("{}")
    with pytest.raises(Rejected, match=r"identity\.json: "):
        Credentials(folder)


def test_a_renewal_keeps_the_key(tmp_path: Path) -> None:
    made = Identities(tmp_path)
    of = made.credentials(Role.WORKER, "w1")
    version, key = of.version, of.tls_material.key
    issued = made.issue(Role.WORKER, "w1", certificates.public_key(key))
    write_identity(of.directory, issued)
    assert of.refresh()
    assert (of.version, of.tls_material.key) == (version + 1, key)
    assert not of.refresh()
    of.set_extra_chain(made.authority.served_chain)
    assert of.tls_material.chain.endswith(made.authority.served_chain)
    assert of.for_renewal().tls_material.chain == issued.renewal


@pytest.mark.parametrize("name", ["key.pem", "cert.pem", "ca.pem", "identity.json"])
@pytest.mark.parametrize("damage", ["missing", "empty", "garbage", "folder"])
def test_a_node_without_its_identity_says_what_to_do(
    tmp_path: Path, name: str, damage: str
) -> None:
    folder = Identities(tmp_path).make(Role.WORKER, "w1")
    assert open_identity(folder).identity.name == "w1"
    path = folder / name
    path.unlink()
    match damage:
        case "empty":
            path.write_bytes(b"")
        case "garbage":
            path.write_bytes(b"\xffgarbage")
        case "folder":
            path.mkdir()
    with pytest.raises(
        Rejected, match=r"cannot load the node identity .*skep leave --force, then skep join"
    ):
        open_identity(folder)
