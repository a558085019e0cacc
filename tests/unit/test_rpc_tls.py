"""Tests for the gRPC adapter with mutual TLS: which callers are accepted, and how they are
identified.
"""

from __future__ import annotations

import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, encode, replace
from skep.domain.identity import FORWARDED, Caller, Identity, Role, caller_of, current_caller
from skep.errors import CallError, Code, Rejected
from skep.identity.adapters.credentials import Credentials
from skep.identity.certificates import read_caller
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Service, Stream
from tests.support.deadlines import DEADLINE_S, run
from tests.support.identities import Identities

ECHO, WHO, FOLLOW = "test.Test/Echo", "test.Test/Who", "test.Test/Follow"


async def echo(data: bytes) -> bytes:
    return data


async def whoami(data: bytes) -> bytes:
    """Return the caller's identity, and the forwarder's role if the call was forwarded."""
    caller = current_caller.get()
    assert caller is not None
    forwarder = caller.forwarder
    via = "" if forwarder is None else f" via {forwarder.identity.role.value}"
    return f"{caller.identity.role.value} {caller.identity.name}{via}".encode()


async def follow(stream: Stream) -> None:
    while (frame := await stream.receive()) is not None:
        await stream.send(frame)


@asynccontextmanager
async def serve(credentials: Credentials) -> AsyncIterator[str]:
    calls = {ECHO: echo, WHO: whoami, FORWARDED + WHO: whoami}
    service = Service(calls, {FOLLOW: follow})
    listener = await GrpcTransport((), credentials).listen("127.0.0.1:0", service)
    try:
        yield listener.address
    finally:
        await listener.close()


async def call(address: str, credentials: Credentials | None, method: str = WHO) -> bytes:
    channel = GrpcTransport((), credentials).channel(address)
    try:
        return await channel.call(method, b"x", deadline_s=DEADLINE_S)
    finally:
        await channel.close()


async def expect_rejection(address: str, credentials: Credentials | None) -> CallError:
    with pytest.raises(CallError) as caught:
        await call(address, credentials)
    assert caught.value.code is Code.UNAVAILABLE
    return caught.value


def renew(identities: Identities, credentials: Credentials, role: Role, name: str) -> None:
    """Write a new certificate to the identity directory and reload it."""
    renewed_credentials = identities.credentials(role, f"{name}-newer")
    key = (renewed_credentials.directory / "key.pem").read_bytes()
    certificate = (renewed_credentials.directory / "cert.pem").read_bytes()
    (credentials.directory / "key.pem").write_bytes(key)
    (credentials.directory / "cert.pem").write_bytes(certificate)
    assert credentials.refresh()


def test_callers_are_identified_by_certificate(tmp_path: Path) -> None:
    identities = Identities(tmp_path)

    async def test() -> None:
        async with serve(identities.credentials(Role.MANAGER, "m1")) as address:
            assert await call(address, identities.credentials(Role.ADMIN, "anna")) == b"admin anna"
            assert await call(address, identities.credentials(Role.WORKER, "w1")) == b"worker w1"

    run(test())


def test_caller_without_cluster_certificate_cannot_connect(tmp_path: Path) -> None:
    identities, other_identities = Identities(tmp_path / "a"), Identities(tmp_path / "b")

    async def test() -> None:
        async with serve(identities.credentials(Role.MANAGER, "m1")) as address:
            await expect_rejection(address, None)
            error = await expect_rejection(
                address, other_identities.credentials(Role.ADMIN, "anna")
            )
            assert "signed by an untrusted root" in error.message
            # This client trusts the cluster, but its certificate is from another cluster with the
            # same ID.
            forged = other_identities.credentials(Role.ADMIN, "bob")
            (forged.directory / "ca.pem").write_bytes(identities.authority.roots)
            assert forged.refresh()
            await expect_rejection(address, forged)

    run(test())


def test_connection_refused_message_is_concise() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = "{}:{}".format(*listener.getsockname())

    async def test() -> None:
        assert (await expect_rejection(address, None)).message == f"{address}: Connection refused"

    run(test())


def test_client_is_told_that_its_certificate_expired(tmp_path: Path) -> None:
    identities = Identities(tmp_path)

    async def test() -> None:
        async with serve(identities.credentials(Role.MANAGER, "m1")) as address:
            error = await expect_rejection(
                address, identities.credentials(Role.ADMIN, "anna", lifetime_s=-5)
            )
            assert (
                f"{address}: the certificate of admin anna has expired according to"
                in error.message
            )

    run(test())


def test_error_mentions_possible_rejection_of_locally_valid_certificate(tmp_path: Path) -> None:
    """A server with a skewed clock rejects the certificate without giving a reason."""
    identities = Identities(tmp_path)

    async def test() -> None:
        async with serve(identities.credentials(Role.MANAGER, "m1")) as address:
            anna = identities.credentials(Role.ADMIN, "anna", lifetime_s=-5)
            anna.metadata = replace(anna.metadata, expires_at_ns=time.time_ns() + SECOND_NS * 1000)
            error = await expect_rejection(address, anna)
            assert "it may be rejecting the certificate of admin anna" in error.message

    run(test())


def test_expired_server_certificate_suggests_checking_local_clock(tmp_path: Path) -> None:
    identities = Identities(tmp_path)

    async def test() -> None:
        async with serve(identities.credentials(Role.MANAGER, "m1", lifetime_s=-5)) as address:
            error = await expect_rejection(address, identities.credentials(Role.ADMIN, "anna"))
            assert "check this machine's clock" in error.message

    run(test())


@pytest.mark.parametrize("role", [Role.WORKER, Role.ADMIN])
def test_other_roles_cannot_impersonate_a_manager(tmp_path: Path, role: Role) -> None:
    identities = Identities(tmp_path)

    async def test() -> None:
        async with serve(identities.credentials(role, "x")) as address:
            await expect_rejection(address, identities.credentials(Role.ADMIN, "anna"))

    run(test())


def test_renewal_on_either_side_keeps_streams_open(tmp_path: Path) -> None:
    identities = Identities(tmp_path)
    server, client = (
        identities.credentials(Role.MANAGER, "m1"),
        identities.credentials(Role.WORKER, "w1"),
    )

    async def test() -> None:
        async with serve(server) as address:
            channel = GrpcTransport((), client).channel(address)
            stream = await channel.open(FOLLOW, deadline_s=DEADLINE_S)
            await stream.send(b"1")
            assert await stream.receive() == b"1"
            assert await channel.call(WHO, b"", deadline_s=DEADLINE_S) == b"worker w1"
            renew(identities, server, Role.MANAGER, "m1")
            renew(identities, client, Role.WORKER, "w1")
            assert await channel.call(WHO, b"", deadline_s=DEADLINE_S) == b"worker w1-newer"
            await stream.send(b"2")
            assert await stream.receive() == b"2"
            await stream.close()
            await channel.close()

    run(test())


def test_only_managers_can_forward_calls(tmp_path: Path) -> None:
    identities = Identities(tmp_path)
    identity = Identity(cluster_id=identities.cluster_id, role=Role.DEPLOYER, name="anna")
    original = Caller(identity=identity, serial="1", expires_at_ns=1 << 62)

    async def test() -> None:
        async with serve(identities.credentials(Role.MANAGER, "m1")) as address:
            current_caller.set(original)
            manager, worker = (
                identities.credentials(role, "n2") for role in (Role.MANAGER, Role.WORKER)
            )
            output = await call(address, manager, FORWARDED + WHO)
            assert output == b"deployer anna via manager"
            # A call that is not forwarded does not carry the original caller.
            assert await call(address, manager) == b"manager n2"
            assert await call(address, worker, FORWARDED + WHO) == b"worker n2"

    run(test())


def test_forwarded_caller_is_validated(tmp_path: Path) -> None:
    identities = Identities(tmp_path)
    directory = identities.make(Role.MANAGER, "m1")
    manager = read_caller((directory / "cert.pem").read_bytes())
    assert caller_of(FORWARDED + WHO, manager, b"").identity == manager.identity
    with pytest.raises(Rejected, match="invalid caller"):
        caller_of(FORWARDED + WHO, manager, b"\xff")
    nested = encode(
        Caller(identity=manager.identity, serial="2", expires_at_ns=1, forwarder=manager)
    )
    assert caller_of(FORWARDED + WHO, manager, nested).forwarder == manager
