"""Tests for what each kind of caller can do over TLS, against a manager on real sockets."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import grpc.aio
import pytest

from skep.api import codec
from skep.domain.base import encode as encode_struct
from skep.domain.base import replace
from skep.domain.identity import FORWARDED, Role, manager_host
from skep.domain.messages.autolock import GetUnlockKeyRequest
from skep.domain.messages.calls import METHOD as CALLS
from skep.domain.messages.calls import Call, CallBatch, CallFailure, ResponseBatch
from skep.domain.messages.control import (
    CreateServiceRequest,
    GetClusterRequest,
    GetClusterResponse,
    RemoveRequest,
    WatchRequest,
)
from skep.domain.messages.joining import GetJoinTokenRequest
from skep.domain.messages.managers import BackupChunk, BackupClusterRequest
from skep.domain.rows.authority import Revocation, identity_id
from skep.domain.rows.nodes import NodeRole
from skep.domain.rows.users import (
    CreateUserRequest,
    ListAuditEntriesRequest,
    ListAuditEntriesResponse,
    RenewUserRequest,
    RotateUserRequest,
    UserCertificate,
    UserRole,
)
from skep.errors import CallError, Code
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, write_identity
from skep.identity.certificates import read_caller
from skep.manager.database.raft.consensus.links import METHOD as LINK
from skep.manager.database.raft.core.codec import (
    FRAME_LIMIT_BYTES,
    VERSION,
    AnyFrame,
    Hello,
    Refused,
    decode,
    encode,
)
from skep.manager.orchestration.identity.authorizer import Authorizer
from skep.rpc.tcp import TcpTransport
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Stream
from tests.support.identities import Identities
from tests.unit.manager.build import service_spec
from tests.unit.manager.server.stage import DEADLINE_S, GET, USERS_SERVICE, Stage, running_manager

pytestmark = pytest.mark.slow


CREATE = "skep.v1.Control/CreateService"


def test_access_of_each_kind_of_caller(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            identities = stage.identities
            other_ca = Identities(tmp_path / "others", identities.cluster_id)
            forged = other_ca.credentials(Role.ADMIN, "admin")
            (forged.directory / "ca.pem").write_bytes(identities.authority.roots)
            assert forged.refresh()
            id_ = identity_id(Role.WORKER, "w9")
            revocation = Revocation(id=id_, expires_at_ns=1 << 62, reason="it was removed")
            await stage.node.store.update(lambda tx: tx.create(revocation))
            token = identities.authority.worker_join
            public = identities.authority.worker_join.certificate
            directory = identities.make(Role.JOIN_WORKER, token.id)
            (directory / "key.pem").write_bytes(certificates.key_from_secret(token.secret))
            (directory / "cert.pem").write_bytes(public)
            create = CreateServiceRequest(request_id="1", spec=service_spec())
            get = GetClusterRequest()
            w1 = await stage.record(identities.credentials(Role.WORKER, "w1"))
            n2 = await stage.record(identities.credentials(Role.MANAGER, "n2"))
            unavailable = "UNAVAILABLE: "
            for who, reads, writes in (
                (None, unavailable, unavailable),
                (forged, unavailable, unavailable),
                (other_ca.credentials(Role.MANAGER, "n1"), unavailable, unavailable),
                (
                    identities.credentials(Role.ADMIN, "late", lifetime_s=-5),
                    unavailable,
                    unavailable,
                ),
                (w1, "GetCluster is restricted to", "CreateService is restricted to"),
                (
                    identities.credentials(Role.WORKER, "w2"),
                    "worker w2 not found",
                    "worker w2 not found",
                ),
                (identities.credentials(Role.WORKER, "w9"), "it was removed", "it was removed"),
                (
                    Credentials(directory),
                    "GetCluster is restricted to",
                    "CreateService is restricted to",
                ),
                (
                    identities.credentials(Role.ADMIN, "eve"),
                    "admin eve not found",
                    "admin eve not found",
                ),
                (
                    await stage.user("vera", UserRole.VIEWER),
                    "done",
                    "CreateService is restricted to",
                ),
                (await stage.user("dora", UserRole.DEPLOYER), "done", "which only admins may use"),
                (n2, "done", "done"),
                (
                    identities.credentials(Role.MANAGER, "n3"),
                    "manager n3 not found",
                    "manager n3 not found",
                ),
                (stage.admin, "done", "done"),
            ):
                assert reads in await stage.try_call(who, GET, get)
                assert writes in await stage.try_call(who, CREATE, create)

    asyncio.run(test())


def test_cluster_and_backup_report_release(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            response = await stage.call(stage.admin, GET, GetClusterRequest())
            assert codec.decode(GetClusterResponse, response).release == "7.8"
            channel = GrpcTransport((), stage.admin).channel(stage.control)
            stream = await channel.open("skep.v1.Control/BackupCluster", deadline_s=DEADLINE_S)
            await stream.send(codec.encode(BackupClusterRequest()))
            first = await stream.receive()
            await stream.close()
            await channel.close()
            assert first is not None
            head = codec.decode(BackupChunk, first).head
            assert head is not None
            assert head.release == "7.8"

    asyncio.run(test())


def test_client_without_certificate_cannot_connect(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            identities = stage.identities
            host = manager_host(identities.cluster_id)
            async with grpc.aio.secure_channel(
                stage.control,
                grpc.ssl_channel_credentials(identities.authority.roots),
                options=[("grpc.ssl_target_name_override", host)],
            ) as channel:
                call: Any = channel.unary_unary(f"/{GET}")
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await call(b"", timeout=DEADLINE_S)
                assert caught.value.code() is grpc.StatusCode.UNAVAILABLE

    asyncio.run(test())


def test_user_lifecycle_is_enforced_and_audited(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            get = GetClusterRequest()
            vera = await stage.user("vera", UserRole.VIEWER)
            public = certificates.public_key(vera.tls_material.key)
            other_key = certificates.public_key(certificates.new_key())
            renew = RenewUserRequest(request_id="1", public_key=other_key)
            assert "does not match the client certificate" in await stage.try_call(
                vera, f"{USERS_SERVICE}/RenewUser", renew
            )
            # After she renews it herself, both certificates are valid.
            data = await stage.call(
                vera,
                f"{USERS_SERVICE}/RenewUser",
                RenewUserRequest(request_id="2", public_key=public),
            )
            assert await stage.try_call(vera, GET, get) == "done"
            write_identity(vera.directory, codec.decode(UserCertificate, data).to_issued_identity())
            assert vera.refresh()
            assert await stage.try_call(vera, GET, get) == "done"
            # After an admin rotates it, neither is valid.
            rotate = RotateUserRequest(request_id="3", ref="vera", public_key=public)
            data = await stage.call(stage.admin, f"{USERS_SERVICE}/RotateUser", rotate)
            assert "newer certificate" in await stage.try_call(vera, GET, get)
            write_identity(vera.directory, codec.decode(UserCertificate, data).to_issued_identity())
            assert vera.refresh()
            channel = GrpcTransport((), vera).channel(stage.control)
            watch = await channel.open("skep.v1.Control/Watch", deadline_s=DEADLINE_S)
            await watch.send(codec.encode(WatchRequest()))
            assert await watch.receive() is not None
            remove = RemoveRequest(request_id="4", ref="vera")
            await stage.call(stage.admin, f"{USERS_SERVICE}/RemoveUser", remove)
            with pytest.raises(CallError, match="viewer vera not found") as caught:
                await _drain(watch)
            assert caught.value.code is Code.PERMISSION_DENIED
            await channel.close()
            remove_admin = RemoveRequest(request_id="5", ref="admin")
            assert "the only admin" in await stage.try_call(
                stage.admin, f"{USERS_SERVICE}/RemoveUser", remove_admin
            )
            allowed, denied = await _read_audit_log(stage)
            assert allowed == [
                "admin admin: CreateUser vera from 127.0.0.1",
                "viewer vera: RenewUser  from 127.0.0.1",
                "admin admin: RotateUser vera from 127.0.0.1",
                "admin admin: RemoveUser vera from 127.0.0.1",
            ]
            assert denied == (
                "viewer vera: GetCluster  from 127.0.0.1: viewer vera has a newer certificate; "
                "import the latest file"
            )

    asyncio.run(test())


async def _drain(stream: Stream) -> None:
    while await stream.receive() is not None:
        pass


async def _read_audit_log(stage: Stage) -> tuple[list[str], str]:
    """Wait for the denied read to be logged, then return the allowed calls and that denial.

    Other denials may be logged first.
    """
    async with asyncio.timeout(DEADLINE_S):
        while True:
            data = await stage.call(
                stage.admin, f"{USERS_SERVICE}/ListAuditEntries", ListAuditEntriesRequest()
            )
            entries = codec.decode(ListAuditEntriesResponse, data).entries
            texts = {
                entry: f"{entry.caller}: {entry.call.rpartition('/')[2]} {entry.subject} "
                f"from {entry.address}"
                for entry in entries
            }
            allowed = [text for entry, text in texts.items() if not entry.denial_reason]
            for entry, text in texts.items():
                if entry.denial_reason and entry.call == GET:
                    return allowed, f"{text}: {entry.denial_reason}"
            await asyncio.sleep(0.05)


def test_removed_manager_cannot_open_raft_link(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            identities = stage.identities

            async def handshake(who: Credentials) -> AnyFrame:
                """Return the first frame after a handshake with an unknown Raft ID."""
                channel = TcpTransport(FRAME_LIMIT_BYTES, who).channel(stage.node.raft.address)
                stream = await channel.open(LINK, deadline_s=DEADLINE_S)
                await stream.send(encode(Hello(VERSION, identities.cluster_id, 77, "j")))
                assert isinstance(decode(await stream.receive() or b""), Hello)
                frame = decode(await stream.receive() or b"")
                await stream.close()
                return frame

            id_ = identity_id(Role.MANAGER, "n9")
            revocation = Revocation(id=id_, expires_at_ns=1 << 62, reason="it was demoted")
            await stage.node.store.update(lambda tx: tx.create(revocation))
            refused = await handshake(identities.credentials(Role.MANAGER, "n9"))
            assert isinstance(refused, Refused)
            assert "it was demoted" in refused.reason
            expired = await handshake(identities.credentials(Role.MANAGER, "n8", lifetime_s=-5))
            assert isinstance(expired, Refused)
            assert "has expired" in expired.reason
            ghost = await handshake(identities.credentials(Role.MANAGER, "ghost"))
            assert isinstance(ghost, Refused)
            assert "is unknown" in ghost.reason
            n7 = await stage.record(identities.credentials(Role.MANAGER, "n7"))
            assert not isinstance(await handshake(n7), Refused)

    asyncio.run(test())


def test_calls_forwarded_on_raft_port_use_permissions_of_original_caller(
    tmp_path: Path,
) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            identities = stage.identities
            vera = await stage.user("vera", UserRole.VIEWER)
            spec = codec.encode(CreateServiceRequest(request_id="r", spec=service_spec()))
            calls = [
                Call(id=1, method=f"{FORWARDED}{GET}", data=codec.encode(GetClusterRequest())),
                Call(id=2, method=f"{FORWARDED}{CREATE}", data=spec),
            ]

            async def forward(sender: Credentials, who: Credentials) -> list[str]:
                caller = encode_struct(read_caller(who.tls_material[1]))
                channel = TcpTransport(FRAME_LIMIT_BYTES, sender).channel(stage.node.raft.address)
                stream = await channel.open(CALLS, deadline_s=DEADLINE_S)
                batch = CallBatch(calls=tuple(replace(call, caller=caller) for call in calls))
                await stream.send(codec.encode(batch))
                failures: dict[int, CallFailure | None] = {}
                while len(failures) < len(calls):
                    frame = await stream.receive() or b""
                    responses = codec.decode(ResponseBatch, frame).responses
                    failures |= {response.id: response.failure for response in responses}
                await stream.close()
                ordered = [failures[call.id] for call in calls]
                return ["" if failure is None else failure.message for failure in ordered]

            n7 = await stage.record(identities.credentials(Role.MANAGER, "n7"))
            assert await forward(n7, stage.admin) == ["", ""]
            read_error, write_error = await forward(n7, vera)
            assert read_error == ""
            assert "viewer vera: CreateService is restricted to admins and deployers" in write_error
            ghost = identities.credentials(Role.MANAGER, "ghost")
            with pytest.raises(CallError, match="manager ghost not found"):
                await forward(ghost, stage.admin)
            expired = await stage.record(identities.credentials(Role.MANAGER, "n8", lifetime_s=-5))
            with pytest.raises(CallError, match="has expired"):
                await forward(expired, stage.admin)

    asyncio.run(test())


def test_call_that_was_authorized_just_before_a_revocation_is_denied(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            mallory = await stage.user("mallory", UserRole.ADMIN)
            public = certificates.public_key(certificates.new_key())
            remove = RemoveRequest(request_id="1", ref="mallory")
            await stage.call(stage.admin, f"{USERS_SERVICE}/RemoveUser", remove)
            create = CreateUserRequest(
                request_id="2", name="spare", role=UserRole.ADMIN, public_key=public
            )
            for method, request in (
                (f"{USERS_SERVICE}/CreateUser", create),
                ("skep.v1.Identity/GetJoinToken", GetJoinTokenRequest(role=NodeRole.MANAGER)),
                ("skep.v1.Control/GetUnlockKey", GetUnlockKeyRequest()),
            ):
                with mock.patch.object(Authorizer, "_denial_reason", return_value=""):
                    assert "mallory not found" in await stage.try_call(mallory, method, request)

    asyncio.run(test())
