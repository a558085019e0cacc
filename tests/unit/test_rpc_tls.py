"""The gRPC adapter with certificates on both sides: which callers are accepted, and what both
sides learn."""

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
from tests.support.identities import Identities
from tests.unit.test_rpc import DEADLINE_S, run

ECHO, WHO, FOLLOW = "test.Test/Echo", "test.Test/Who", "test.Test/Follow"


async def echo(data: bytes) -> bytes:
    return data


async def who(data: bytes) -> bytes:
    """The caller, and the user on whose behalf it calls."""
    caller = current_caller.get()
    assert caller is not None
    forwarder = caller.forwarder
    via = "" if forwarder is None else f" via {forwarder.identity.role.value}"
    return f"{caller.identity.role.value} {caller.identity.name}{via}".encode()


async def follow(stream: Stream) -> None:
    while (frame := await stream.receive()) is not None:
        await stream.send(frame)


@asynccontextmanager
async def served(credentials: Credentials) -> AsyncIterator[str]:
    calls = {ECHO: echo, WHO: who, FORWARDED + WHO: who}
    service = Service(calls, {FOLLOW: follow})
    listener = await GrpcTransport((), credentials).listen("127.0.0.1:0", service)
    try:
        yield listener.address
    finally:
        await listener.close()


async def ask(address: str, credentials: Credentials | None, method: str = WHO) -> bytes:
    channel = GrpcTransport((), credentials).channel(address)
    try:
        return await channel.call(method, b"x", deadline_s=DEADLINE_S)
    finally:
        await channel.close()


async def refused(address: str, credentials: Credentials | None) -> CallError:
    with pytest.raises(CallError) as caught:
        await ask(address, credentials)
    assert caught.value.code is Code.UNAVAILABLE
    return caught.value


def renewed(made: Identities, of: Credentials, role: Role, name: str) -> None:
    """The process finds a newer certificate in its folder."""
    newer = made.credentials(role, f"{name}-newer")
    key = (newer.directory / "key.pem").read_bytes()
    certificate = (newer.directory / "cert.pem").read_bytes()
    (of.directory / "key.pem").write_bytes(key)
    (of.directory / "cert.pem").write_bytes(certificate)
    assert of.refresh()


def test_callers_are_known_by_their_certificates(tmp_path: Path) -> None:
    made = Identities(tmp_path)

    async def test() -> None:
        async with served(made.credentials(Role.MANAGER, "m1")) as address:
            assert await ask(address, made.credentials(Role.ADMIN, "anna")) == b"admin anna"
            assert await ask(address, made.credentials(Role.WORKER, "w1")) == b"worker w1"

    run(test())


def test_who_has_no_certificate_of_the_cluster_gets_no_connection(tmp_path: Path) -> None:
    made, others = Identities(tmp_path / "a"), Identities(tmp_path / "b")

    async def test() -> None:
        async with served(made.credentials(Role.MANAGER, "m1")) as address:
            await refused(address, None)
            error = await refused(address, others.credentials(Role.ADMIN, "anna"))
            assert "signed by an untrusted root" in error.message
            # It trusts this cluster, but has a certificate from another one with the same name.
            forged = others.credentials(Role.ADMIN, "bob")
            (forged.directory / "ca.pem").write_bytes(made.authority.roots)
            assert forged.refresh()
            await refused(address, forged)

    run(test())


def test_a_refused_connection_is_reported_in_a_few_words() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = "{}:{}".format(*listener.getsockname())

    async def test() -> None:
        assert (await refused(address, None)).message == f"{address}: Connection refused"

    run(test())


def test_an_expired_certificate_is_told_to_who_has_it(tmp_path: Path) -> None:
    made = Identities(tmp_path)

    async def test() -> None:
        async with served(made.credentials(Role.MANAGER, "m1")) as address:
            error = await refused(address, made.credentials(Role.ADMIN, "anna", life_s=-5))
            assert (
                f"{address}: the certificate of admin anna has expired according to"
                in error.message
            )

    run(test())


def test_a_certificate_that_is_good_here_may_be_refused_by_a_wrong_clock(tmp_path: Path) -> None:
    """Servers refuse one without a word."""
    made = Identities(tmp_path)

    async def test() -> None:
        async with served(made.credentials(Role.MANAGER, "m1")) as address:
            anna = made.credentials(Role.ADMIN, "anna", life_s=-5)
            anna.metadata = replace(anna.metadata, expires_ns=time.time_ns() + SECOND_NS * 1000)
            error = await refused(address, anna)
            assert "it may be rejecting the certificate of admin anna" in error.message

    run(test())


def test_a_server_s_expired_certificate_may_be_the_fault_of_the_clock_here(tmp_path: Path) -> None:
    made = Identities(tmp_path)

    async def test() -> None:
        async with served(made.credentials(Role.MANAGER, "m1", life_s=-5)) as address:
            error = await refused(address, made.credentials(Role.ADMIN, "anna"))
            assert "check this machine's clock" in error.message

    run(test())


@pytest.mark.parametrize("role", [Role.WORKER, Role.ADMIN])
def test_nobody_else_can_pose_as_a_manager(tmp_path: Path, role: Role) -> None:
    made = Identities(tmp_path)

    async def test() -> None:
        async with served(made.credentials(role, "x")) as address:
            await refused(address, made.credentials(Role.ADMIN, "anna"))

    run(test())


def test_a_renewal_on_either_side_closes_no_stream(tmp_path: Path) -> None:
    made = Identities(tmp_path)
    server, client = made.credentials(Role.MANAGER, "m1"), made.credentials(Role.WORKER, "w1")

    async def test() -> None:
        async with served(server) as address:
            channel = GrpcTransport((), client).channel(address)
            stream = await channel.open(FOLLOW, deadline_s=DEADLINE_S)
            await stream.send(b"1")
            assert await stream.receive() == b"1"
            assert await channel.call(WHO, b"", deadline_s=DEADLINE_S) == b"worker w1"
            renewed(made, server, Role.MANAGER, "m1")
            renewed(made, client, Role.WORKER, "w1")
            assert await channel.call(WHO, b"", deadline_s=DEADLINE_S) == b"worker w1-newer"
            await stream.send(b"2")
            assert await stream.receive() == b"2"
            await stream.close()
            await channel.close()

    run(test())


def test_a_manager_calls_for_others_and_a_worker_cannot(tmp_path: Path) -> None:
    made = Identities(tmp_path)
    identity = Identity(cluster_id=made.cluster_id, role=Role.DEPLOYER, name="anna")
    original = Caller(identity=identity, serial="1", expires_at_ns=1 << 62)

    async def test() -> None:
        async with served(made.credentials(Role.MANAGER, "m1")) as address:
            current_caller.set(original)
            manager, worker = (made.credentials(role, "n2") for role in (Role.MANAGER, Role.WORKER))
            output = await ask(address, manager, FORWARDED + WHO)
            assert output == b"deployer anna via manager"
            # Without forwarding, there is no such user.
            assert await ask(address, manager) == b"manager n2"
            assert await ask(address, worker, FORWARDED + WHO) == b"worker n2"

    run(test())


def test_a_forwarded_call_must_say_for_whom_in_words_that_are_understood(tmp_path: Path) -> None:
    made = Identities(tmp_path)
    folder = made.make(Role.MANAGER, "m1")
    manager = read_caller((folder / "cert.pem").read_bytes())
    assert caller_of(FORWARDED + WHO, manager, b"").identity == manager.identity
    with pytest.raises(Rejected, match="invalid caller"):
        caller_of(FORWARDED + WHO, manager, b"\xff")
    nested = encode(
        Caller(identity=manager.identity, serial="2", expires_at_ns=1, forwarder=manager)
    )
    assert caller_of(FORWARDED + WHO, manager, nested).forwarder == manager
