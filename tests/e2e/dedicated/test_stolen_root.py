"""A root CA key that is stolen from a backup grants no access.

`skep ca --rotate` closes connections that the old root authenticated, while nodes keep their
sessions.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from skep.api import codec
from skep.cli.commands import cluster_backup
from skep.cli.context import userfile
from skep.domain.base import ClusterId, Struct
from skep.domain.identity import Identity, Role
from skep.domain.messages.control import GetClusterRequest, WatchRequest
from skep.domain.messages.joining import GetOwnNodeRequest, JoinRequest
from skep.domain.rows.authority import Authority
from skep.domain.rows.users import RenewUserRequest
from skep.errors import CallError
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, FixedCredentials, TlsMaterial
from skep.identity.certificates import KeyPair, Lifetime
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Channel, Stream
from tests.support.local_cluster import eventually
from tests.support.machines import SOON_S, DirectoryMachine, join, machines, nodes

CALL_S = 20.0
GET, WATCH = "skep.v1.Control/GetCluster", "skep.v1.Control/Watch"


def steal_root_ca(manager: DirectoryMachine, folder: Path) -> Authority:
    """Return the CA and its key, extracted from a backup."""
    file = folder / "stolen.skep"
    manager.skep("cluster", "export", "--unencrypted", str(file))
    _, database = cluster_backup.load(str(file), None)
    (authority,) = database.tables.all(Authority)
    return authority


def forge_certificate(authority: Authority, role: Role, name: str) -> FixedCredentials:
    """Return a certificate that is signed with the stolen key."""
    key = certificates.new_key()
    identity = Identity(cluster_id=ClusterId(authority.id), role=role, name=name)
    certificate = certificates.sign(
        KeyPair(authority.certificate, authority.key),
        certificates.public_key(key),
        identity,
        Lifetime(time.time_ns(), certificates.DAY_S),
    )
    return FixedCredentials(TlsMaterial(key, certificate, authority.roots))


def channel(manager: DirectoryMachine, who: Credentials | FixedCredentials) -> Channel:
    return GrpcTransport((), who).channel(f"{manager.address}:7410")


async def call_error(
    manager: DirectoryMachine, who: FixedCredentials, method: str, request: Struct
) -> str:
    """Make a call and return its error, or "" if it succeeds."""
    open_ = channel(manager, who)
    try:
        await open_.call(method, codec.encode(request), deadline_s=CALL_S)
    except CallError as error:
        return f"{error.code.name}: {error.message}"
    finally:
        await open_.close()
    return ""


async def forged_call_errors(
    manager: DirectoryMachine, authority: Authority, ids: dict[str, str]
) -> list[str]:
    """Return the error for each kind of forged caller: existing and unknown nodes and users."""
    join_request = JoinRequest(public_key=b"", name="ghost", address="127.0.0.1")
    callers = (
        (Role.MANAGER, "ghost", GET, GetClusterRequest()),
        (Role.MANAGER, ids["n1"], GET, GetClusterRequest()),
        (Role.WORKER, ids["n2"], "skep.v1.Identity/GetOwnNode", GetOwnNodeRequest()),
        (Role.ADMIN, "admin", GET, GetClusterRequest()),
        (Role.ADMIN, "anna", GET, GetClusterRequest()),
        (Role.JOIN_MANAGER, authority.manager_join.id, "skep.v1.Identity/Join", join_request),
    )
    return [
        await call_error(manager, forge_certificate(authority, role, name), method, request)
        for role, name, method, request in callers
    ]


async def open_watch(connection: Channel) -> Stream:
    """Open a watch, and return it after its first message."""
    stream = await connection.open(WATCH, deadline_s=CALL_S)
    await stream.send(codec.encode(WatchRequest()))
    assert await stream.receive() is not None
    return stream


async def until(stream: Stream, text: bytes) -> None:
    """Receive messages until one contains `text`."""
    while text not in (await stream.receive() or pytest.fail("the stream was closed")):
        pass


def create_admin(manager: DirectoryMachine, name: str, folder: Path) -> Credentials:
    """Create an admin, and return the credentials from the user's file."""
    file = folder / f"{name}.skep"
    manager.skep("user", "create", name, "--role", "admin", "--file", str(file))
    userfile.install_identity(folder / name, userfile.read(file))
    return Credentials(folder / name)


def test_stolen_root_grants_no_access_and_rotation_keeps_node_sessions(tmp_path: Path) -> None:
    async def test(
        first: DirectoryMachine, second: DirectoryMachine, third: DirectoryMachine
    ) -> None:
        async def skep(*words: str) -> str:
            return await asyncio.to_thread(first.skep, *words)

        authority = steal_root_ca(first, tmp_path)
        ids = {row["name"]: row["id"] for row in first.rows("node", "ls")}
        anna, bert = (create_admin(first, name, tmp_path) for name in ("anna", "bert"))
        before = await forged_call_errors(first, authority, ids)
        assert [error for error in before if not error.startswith("PERMISSION_DENIED: ")] == []
        late, renewed = channel(first, anna), channel(first, bert)
        expired_watch, renewed_watch = await open_watch(late), await open_watch(renewed)
        sessions = second.log("agent").count(" session=")

        await skep("ca", "--rotate", "--detach")
        message = f"waiting for {third.name}\n"
        await asyncio.to_thread(
            eventually,
            lambda: message in first.skep("ca"),
            SOON_S,
            "only the stopped node is pending",
        )
        renew = RenewUserRequest(
            request_id="renew", public_key=certificates.public_key(bert.tls_material.key)
        )
        await renewed.call("skep.v1.Users/RenewUser", codec.encode(renew), deadline_s=CALL_S)
        await skep("ca", "--rotate", "--force")

        async with asyncio.timeout(SOON_S):
            with pytest.raises(CallError, match="a root CA that is no longer trusted"):
                await until(expired_watch, b"never")
            await skep("network", "create", "after-all")
            await until(renewed_watch, b"after-all")
        after = await forged_call_errors(first, authority, ids)
        assert "" not in after
        assert second.log("agent").count(" session=") == sessions
        assert nodes(first)[second.name] == "ready"
        for connection in (late, renewed):
            await connection.close()

    with machines(tmp_path, 3) as (first, second, third):
        first.init()
        first.start()
        eventually(lambda: nodes(first) == {first.name: "ready"}, SOON_S, "the first node")
        for machine in (second, third):
            join(first, machine, "worker")
        third.stop()
        eventually(lambda: nodes(first)[third.name] == "down", SOON_S, "a node is lost")
        asyncio.run(test(first, second, third))
