"""Tests for clients in other languages, which use protobuf in calls, streams and shared streams."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from skep.api import protobuf_convert
from skep.domain.messages.calls import METHOD as CALLS
from skep.domain.messages.calls import Call, CallBatch, CallResponse, ResponseBatch
from skep.domain.messages.control import (
    CreateServiceRequest,
    GetClusterRequest,
    GetClusterResponse,
    WatchEvent,
    WatchRequest,
)
from skep.domain.rows.objects import Service
from skep.domain.rows.users import ListAuditEntriesRequest, UserRole
from skep.rpc.errors import grpc
from tests.unit.manager.build import service_spec
from tests.unit.manager.server.protobuf_client import call, channel, run
from tests.unit.manager.server.stage import DEADLINE_S, GET, USERS_SERVICE, Stage

CREATE = "skep.v1.Control/CreateService"
WATCH = "skep.v1.Control/Watch"


def create_request(id_: str) -> CreateServiceRequest:
    return CreateServiceRequest(request_id=id_, spec=service_spec(name=id_))


def without_task(id_: str) -> bytes:
    message: Any = protobuf_convert.to_wire(create_request(id_))
    message.spec.ClearField("task")
    return bytes(message.SerializeToString())


def test_calls_respond_in_protobuf(tmp_path: Path) -> None:
    async def test(stage: Stage) -> None:
        async with channel(stage, stage.admin) as admin:
            cluster = await call(admin, GET, GetClusterRequest())
            assert isinstance(cluster, GetClusterResponse)
            assert cluster.release == "7.8"
            service = await call(admin, CREATE, create_request("web"))
            assert isinstance(service, Service)
            assert service.spec == service_spec(name="web")
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await admin.unary_unary(f"/{CREATE}")(without_task("db"), timeout=DEADLINE_S)
            assert caught.value.details() == "spec.task: required field is missing"
            assert ("skep-field", "spec.task") in tuple(caught.value.trailing_metadata() or ())

    run(tmp_path, test)


@pytest.mark.slow
def test_authorization_precedes_decoding_and_denials_are_audited(tmp_path: Path) -> None:
    async def test(stage: Stage) -> None:
        vera = await stage.user("vera", UserRole.VIEWER)
        async with channel(stage, vera) as viewer:
            for data in (protobuf_convert.encode(create_request("web")), without_task("db")):
                with pytest.raises(
                    grpc.aio.AioRpcError, match="is restricted to admins and deployers"
                ):
                    await viewer.unary_unary(f"/{CREATE}")(data, timeout=DEADLINE_S)
        async with channel(stage, stage.admin) as admin:
            while True:
                response = await call(
                    admin, f"{USERS_SERVICE}/ListAuditEntries", ListAuditEntriesRequest()
                )
                denied = [entry for entry in response.entries if entry.denial_reason]
                if denied:
                    break
                await asyncio.sleep(0.05)
        # On a busy machine, the first denial may be written before the second call is made.
        (entry,) = denied
        assert (entry.count, entry.subject) in ((1, "web"), (2, "(several)"))

    run(tmp_path, test)


@pytest.mark.slow
def test_streams_carry_protobuf(tmp_path: Path) -> None:
    async def test(stage: Stage) -> None:
        async with channel(stage, stage.admin) as admin:
            watch = admin.stream_stream(f"/{WATCH}")()
            await watch.write(protobuf_convert.encode(WatchRequest(kinds=("service",))))
            await call(admin, CREATE, create_request("web"))
            names: list[str] = []
            while not names:
                event = protobuf_convert.decode(WatchEvent, await watch.read())
                names += [event.service.spec.name] if event.service else []
            assert names == ["web"]
            watch.cancel()

    run(tmp_path, test)


def test_calls_on_shared_stream_use_protobuf(tmp_path: Path) -> None:
    async def test(stage: Stage) -> None:
        calls = (
            Call(id=1, method="GetCluster", data=protobuf_convert.encode(GetClusterRequest())),
            Call(id=2, method=CREATE, data=protobuf_convert.encode(create_request("web"))),
            Call(id=3, method="CreateService", data=without_task("db")),
            Call(id=4, method="Nothing", data=b"\xff"),
        )
        async with channel(stage, stage.admin) as admin:
            stream = admin.stream_stream(f"/{CALLS}")()
            await stream.write(protobuf_convert.encode(CallBatch(calls=calls)))
            by_id: dict[int, CallResponse] = {}
            while len(by_id) < len(calls):
                responses = protobuf_convert.decode(ResponseBatch, await stream.read()).responses
                by_id |= {response.id: response for response in responses}
            stream.cancel()
        assert protobuf_convert.decode(GetClusterResponse, by_id[1].data).release == "7.8"
        assert protobuf_convert.decode(Service, by_id[2].data).spec.name == "web"
        failures = [by_id[id_].failure for id_ in (3, 4)]
        assert [(failure.code, failure.message) for failure in failures if failure] == [
            ("INVALID_ARGUMENT", "spec.task: required field is missing"),
            ("UNIMPLEMENTED", "unknown method 'Nothing'"),
        ]

    run(tmp_path, test)
