"""An in-process manager that listens on real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from skep.api import codec
from skep.domain.base import NodeId, Struct
from skep.domain.identity import Role
from skep.domain.rows.authority import Certificate, identity_id
from skep.domain.rows.objects import Cluster
from skep.domain.rows.users import CreateUserRequest, UserCertificate, UserRole
from skep.errors import CallError
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, write_identity
from skep.identity.certificates import read_caller
from skep.manager.cluster.leader.bootstrap import ManagerConfig
from skep.manager.database.raft.core.codec import FRAME_LIMIT_BYTES
from skep.manager.database.raft.core.members import Member, sorted_members
from skep.manager.orchestration.identity.permissions import SERVICES
from skep.manager.server.node import ManagerNode
from skep.rpc.tcp import TcpTransport
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import NoSandbox, Sandbox, real_env
from tests.support.identities import Identities
from tests.support.ports import find_free_ports

DEADLINE_S = 60.0
GET = "skep.v1.Control/GetCluster"
USERS_SERVICE = "skep.v1.Users"


def free_addresses(count: int) -> list[str]:
    """Return loopback addresses with ports that were free at the time of the call."""
    return [f"127.0.0.1:{port}" for port in find_free_ports(count)]


class Stage:
    """An in-process manager, with helpers that call it as different identities."""

    def __init__(self, node: ManagerNode, identities: Identities, control: str) -> None:
        self.node = node
        self.identities = identities
        self.control = control
        self.admin = identities.credentials(Role.ADMIN, "admin")

    async def call(self, who: Credentials | None, method: str, request: Struct) -> bytes:
        while True:
            channel = GrpcTransport((), who).channel(self.control)
            try:
                return await channel.call(method, codec.encode(request), deadline_s=DEADLINE_S)
            except CallError as error:
                # On a busy machine, the handshake can take longer than gRPC allows.
                if "handshaker shutdown" not in error.message:
                    raise
            finally:
                await channel.close()

    async def try_call(self, who: Credentials | None, method: str, request: Struct) -> str:
        """Return the call's error code and message, or "done" if it succeeded."""
        try:
            await self.call(who, method, request)
        except CallError as error:
            return f"{error.code.name}: {error.message}"
        return "done"

    async def wait_until_ready(self) -> None:
        """Wait until the manager is the leader and has bootstrapped the cluster."""
        store, bootstrapped = self.node.store, asyncio.Event()
        store.subscribe(lambda _: bootstrapped.set(), (Cluster,))
        if store.tables.get(Cluster, self.identities.cluster_id) is None:
            await asyncio.wait_for(bootstrapped.wait(), DEADLINE_S)
        await self.record(self.admin)

    async def record(self, who: Credentials) -> Credentials:
        """Store the certificate's key, as joining a node or creating a user does."""
        caller = read_caller(who.tls_material.chain)
        row = Certificate(
            id=identity_id(caller.identity.role, caller.identity.name),
            key=caller.key,
            expires_at_ns=caller.expires_at_ns,
            authority_serial=1,
        )
        # The row already exists if the store is from an earlier manager.
        if self.node.store.tables.get(Certificate, row.id) is None:
            await self.node.store.update(lambda tx: tx.create(row))
        return who

    async def user(self, name: str, role: UserRole, *stacks: str) -> Credentials:
        """Create a user and write its credentials the way `skep context import` does."""
        key = certificates.new_key()
        request = CreateUserRequest(
            request_id=f"create {name}",
            name=name,
            role=role,
            stacks=stacks,
            public_key=certificates.public_key(key),
        )
        data = await self.call(self.admin, f"{USERS_SERVICE}/CreateUser", request)
        directory = self.identities.directory / f"user-{name}"
        write_identity(directory, codec.decode(UserCertificate, data).to_issued_identity(), key)
        return Credentials(directory)


@asynccontextmanager
async def running_manager(directory: Path, sandbox: Sandbox | None = None) -> AsyncIterator[Stage]:
    identities = Identities(directory / "identities")
    control, raft = free_addresses(2)
    credentials = identities.credentials(Role.MANAGER, "n1")
    disk = RealDisk(directory / "raft")
    problems: list[BaseException] = []
    initial_members = sorted_members((Member(1, raft, True, "n1", "m1", control),))
    env = real_env("m1", GrpcTransport(SERVICES, credentials), disk)
    node = ManagerNode(
        env._replace(sandbox=sandbox or NoSandbox()),
        TcpTransport(FRAME_LIMIT_BYTES, credentials),
        ManagerConfig(
            identities.cluster_id,
            NodeId("n1"),
            200,
            1,
            initial_members,
            authority=identities.authority,
            release="7.8",
        ),
        on_fatal=problems.append,
    )
    await node.start()
    stage = Stage(node, identities, control)
    try:
        await stage.wait_until_ready()
        yield stage
    finally:
        await node.stop()
        disk.close()
    assert problems == []
