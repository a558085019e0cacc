"""A manager behind its real sockets: what each kind of caller gets through TLS."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from skep.api import codec
from skep.domain.base import encode as encode_struct
from skep.domain.base import replace
from skep.domain.identity import FORWARDED, Role, manager_host
from skep.domain.messages.calls import METHOD as CALLS
from skep.domain.messages.calls import Call, CallBatch, CallFailure, ResponseBatch
from skep.domain.messages.control import (
    CreateServiceRequest,
    GetClusterRequest,
    GetClusterResponse,
    RemoveRequest,
    WatchRequest,
)
from skep.domain.messages.managers import BackupPart, BackupRequest
from skep.domain.rows.authority import Revocation, identity_id
from skep.domain.rows.users import (
    ListAuditRequest,
    ListAuditResponse,
    RenewUserRequest,
    RotateUserRequest,
    UserCertificate,
    UserRole,
)
from skep.errors import CallError, Code
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, write_identity
from skep.identity.certificates import read_caller
from skep.manager.raft.consensus.links import METHOD as LINK
from skep.manager.raft.core.codec import (
    FRAME_LIMIT_BYTES,
    VERSION,
    AnyFrame,
    Hello,
    Refused,
    decode,
    encode,
)
from skep.rpc.tcp import TcpTransport
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Stream
from tests.support.identities import Identities
from tests.unit.manager.build import service_spec
from tests.unit.manager.server.stage import DEADLINE_S, GET, PEOPLE, Stage, staged

CREATE = "skep.v1.Control/CreateService"


def test_each_kind_of_caller_gets_what_is_its_own(tmp_path: Path) -> None:
    async def test() -> None:
        async with staged(tmp_path) as stage:
            made = stage.made
            others = Identities(tmp_path / "others", made.cluster_id)
            forged = others.credentials(Role.ADMIN, "admin")
            (forged.directory / "ca.pem").write_bytes(made.authority.roots)
            assert forged.refresh()
            id_ = identity_id(Role.WORKER, "w9")
            revocation = Revocation(id=id_, expires_at_ns=1 << 62, reason="it was removed")
            await stage.node.store.update(lambda tx: tx.create(revocation))
            token = made.authority.worker_join
            public = made.authority.worker_join.certificate
            folder = made.make(Role.JOIN_WORKER, token.id)
            (folder / "key.pem").write_bytes(certificates.key_from_secret(token.secret))
            (folder / "cert.pem").write_bytes(public)
            create = CreateServiceRequest(request_id="1", spec=service_spec())
            get = GetClusterRequest()
            w1 = await stage.record(made.credentials(Role.WORKER, "w1"))
            n2 = await stage.record(made.credentials(Role.MANAGER, "n2"))
            no_way_in = "UNAVAILABLE: "
            for who, reads, writes in (
                (None, no_way_in, no_way_in),
                (forged, no_way_in, no_way_in),
                (others.credentials(Role.MANAGER, "n1"), no_way_in, no_way_in),
                (made.credentials(Role.ADMIN, "late", life_s=-5), no_way_in, no_way_in),
                (w1, "GetCluster is restricted to", "CreateService is restricted to"),
                (made.credentials(Role.WORKER, "w2"), "worker w2 not found", "worker w2 not found"),
                (made.credentials(Role.WORKER, "w9"), "it was removed", "it was removed"),
                (
                    Credentials(folder),
                    "GetCluster is restricted to",
                    "CreateService is restricted to",
                ),
                (made.credentials(Role.ADMIN, "eve"), "admin eve not found", "admin eve not found"),
                (
                    await stage.user("vera", UserRole.VIEWER),
                    "done",
                    "CreateService is restricted to",
                ),
                (await stage.user("dora", UserRole.DEPLOYER), "done", "which only admins may use"),
                (n2, "done", "done"),
                (
                    made.credentials(Role.MANAGER, "n3"),
                    "manager n3 not found",
                    "manager n3 not found",
                ),
                (stage.admin, "done", "done"),
            ):
                assert reads in await stage.said(who, GET, get)
                assert writes in await stage.said(who, CREATE, create)

    asyncio.run(test())


def test_a_manager_names_its_release_and_that_of_a_backup(tmp_path: Path) -> None:
    async def test() -> None:
        async with staged(tmp_path) as stage:
            answer = await stage.call(stage.admin, GET, GetClusterRequest())
            assert codec.decode(GetClusterResponse, answer).release == "7.8"
            channel = GrpcTransport((), stage.admin).channel(stage.control)
            stream = await channel.open("skep.v1.Control/Backup", deadline_s=DEADLINE_S)
            await stream.send(codec.encode(BackupRequest()))
            first = await stream.receive()
            await stream.close()
            await channel.close()
            assert first is not None
            head = codec.decode(BackupPart, first).head
            assert head is not None
            assert head.release == "7.8"

    asyncio.run(test())


def test_a_client_without_a_certificate_gets_no_connection(tmp_path: Path) -> None:
    async def test() -> None:
        async with staged(tmp_path) as stage:
            made = stage.made
            host = manager_host(made.cluster_id)
            async with grpc.aio.secure_channel(
                stage.control,
                grpc.ssl_channel_credentials(made.authority.roots),
                options=[("grpc.ssl_target_name_override", host)],
            ) as channel:
                call: Any = channel.unary_unary(f"/{GET}")
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await call(b"", timeout=DEADLINE_S)
                assert caught.value.code() is grpc.StatusCode.UNAVAILABLE

    asyncio.run(test())


def test_users_come_are_renewed_rotated_and_go_and_the_log_has_it_all(tmp_path: Path) -> None:
    async def test() -> None:
        async with staged(tmp_path) as stage:
            get = GetClusterRequest()
            vera = await stage.user("vera", UserRole.VIEWER)
            public = certificates.public_key(vera.tls_material.key)
            other = certificates.public_key(certificates.new_key())
            renew = RenewUserRequest(request_id="1", public_key=other)
            assert "does not match the client certificate" in await stage.said(
                vera, f"{PEOPLE}/RenewUser", renew
            )
            # Renewed by herself: both certificates are good.
            data = await stage.call(
                vera, f"{PEOPLE}/RenewUser", RenewUserRequest(request_id="2", public_key=public)
            )
            assert await stage.said(vera, GET, get) == "done"
            write_identity(vera.directory, codec.decode(UserCertificate, data).to_issued_identity())
            assert vera.refresh()
            assert await stage.said(vera, GET, get) == "done"
            # Rotated by an admin: neither is.
            rotate = RotateUserRequest(request_id="3", ref="vera", public_key=public)
            data = await stage.call(stage.admin, f"{PEOPLE}/RotateUser", rotate)
            assert "newer certificate" in await stage.said(vera, GET, get)
            write_identity(vera.directory, codec.decode(UserCertificate, data).to_issued_identity())
            assert vera.refresh()
            channel = GrpcTransport((), vera).channel(stage.control)
            watch = await channel.open("skep.v1.Control/Watch", deadline_s=DEADLINE_S)
            await watch.send(codec.encode(WatchRequest()))
            assert await watch.receive() is not None
            remove = RemoveRequest(request_id="4", ref="vera")
            await stage.call(stage.admin, f"{PEOPLE}/RemoveUser", remove)
            with pytest.raises(CallError, match="viewer vera not found") as caught:
                await _to_its_end(watch)
            assert caught.value.code is Code.PERMISSION_DENIED
            await channel.close()
            only = RemoveRequest(request_id="5", ref="admin")
            assert "the only admin" in await stage.said(stage.admin, f"{PEOPLE}/RemoveUser", only)
            done, refused = await _log(stage)
            assert done == [
                "admin admin: CreateUser vera from 127.0.0.1",
                "viewer vera: RenewUser  from 127.0.0.1",
                "admin admin: RotateUser vera from 127.0.0.1",
                "admin admin: RemoveUser vera from 127.0.0.1",
            ]
            assert refused == (
                "viewer vera: GetCluster  from 127.0.0.1: viewer vera has a newer certificate; "
                "import the latest file"
            )

    asyncio.run(test())


async def _to_its_end(stream: Stream) -> None:
    while await stream.receive() is not None:
        pass


async def _log(stage: Stage) -> tuple[list[str], str]:
    """What was done, and the refused read once that is written: others may come first."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            data = await stage.call(stage.admin, f"{PEOPLE}/ListAudit", ListAuditRequest())
            entries = codec.decode(ListAuditResponse, data).entries
            texts = {
                entry: f"{entry.caller}: {entry.call.rpartition('/')[2]} {entry.subject} "
                f"from {entry.address}"
                for entry in entries
            }
            done = [text for entry, text in texts.items() if not entry.refusal]
            for entry, text in texts.items():
                if entry.refusal and entry.call == GET:
                    return done, f"{text}: {entry.refusal}"
            await asyncio.sleep(0.05)


def test_a_removed_manager_s_files_open_no_link_of_raft(tmp_path: Path) -> None:
    async def test() -> None:
        async with staged(tmp_path) as stage:
            made = stage.made

            async def greeted(who: Credentials) -> AnyFrame:
                """What follows the handshakes, for an unknown raft id."""
                channel = TcpTransport(FRAME_LIMIT_BYTES, who).channel(stage.node.raft.address)
                stream = await channel.open(LINK, deadline_s=DEADLINE_S)
                await stream.send(encode(Hello(VERSION, made.cluster_id, 77, "j")))
                assert isinstance(decode(await stream.receive() or b""), Hello)
                answer = decode(await stream.receive() or b"")
                await stream.close()
                return answer

            id_ = identity_id(Role.MANAGER, "n9")
            revocation = Revocation(id=id_, expires_at_ns=1 << 62, reason="it was demoted")
            await stage.node.store.update(lambda tx: tx.create(revocation))
            refused = await greeted(made.credentials(Role.MANAGER, "n9"))
            assert isinstance(refused, Refused)
            assert "it was demoted" in refused.why
            late = await greeted(made.credentials(Role.MANAGER, "n8", life_s=-5))
            assert isinstance(late, Refused)
            assert "has expired" in late.why
            ghost = await greeted(made.credentials(Role.MANAGER, "ghost"))
            assert isinstance(ghost, Refused)
            assert "is unknown" in ghost.why
            n7 = await stage.record(made.credentials(Role.MANAGER, "n7"))
            assert not isinstance(await greeted(n7), Refused)

    asyncio.run(test())


def test_managers_forward_calls_on_raft_s_port_with_the_rights_of_their_callers(
    tmp_path: Path,
) -> None:
    async def test() -> None:
        async with staged(tmp_path) as stage:
            made = stage.made
            vera = await stage.user("vera", UserRole.VIEWER)
            spec = codec.encode(CreateServiceRequest(request_id="r", spec=service_spec()))
            calls = [
                Call(id=1, method=f"{FORWARDED}{GET}", data=codec.encode(GetClusterRequest())),
                Call(id=2, method=f"{FORWARDED}{CREATE}", data=spec),
            ]

            async def answered(sender: Credentials, who: Credentials) -> list[str]:
                caller = encode_struct(read_caller(who.tls_material[1]))
                channel = TcpTransport(FRAME_LIMIT_BYTES, sender).channel(stage.node.raft.address)
                stream = await channel.open(CALLS, deadline_s=DEADLINE_S)
                batch = CallBatch(calls=tuple(replace(call, caller=caller) for call in calls))
                await stream.send(codec.encode(batch))
                failures: dict[int, CallFailure | None] = {}
                while len(failures) < len(calls):
                    frame = await stream.receive() or b""
                    answers = codec.decode(ResponseBatch, frame).responses
                    failures |= {answer.id: answer.failure for answer in answers}
                await stream.close()
                found = [failures[call.id] for call in calls]
                return ["" if failure is None else failure.message for failure in found]

            n7 = await stage.record(made.credentials(Role.MANAGER, "n7"))
            assert await answered(n7, stage.admin) == ["", ""]
            seen, refused = await answered(n7, vera)
            assert seen == ""
            assert "viewer vera: CreateService is restricted to admins and deployers" in refused
            ghost = made.credentials(Role.MANAGER, "ghost")
            with pytest.raises(CallError, match="manager ghost not found"):
                await answered(ghost, stage.admin)
            expired = await stage.record(made.credentials(Role.MANAGER, "n8", life_s=-5))
            with pytest.raises(CallError, match="has expired"):
                await answered(expired, stage.admin)

    asyncio.run(test())
