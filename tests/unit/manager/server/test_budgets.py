"""Every entry point of a manager authorizes a request, bounds it, and charges it to its user."""

from __future__ import annotations

import asyncio
import json
import os
import pickle
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import pytest
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.base import replace
from skep.domain.identity import FORWARDED, current_caller
from skep.domain.messages.control import (
    DeployStackRequest,
    GetClusterRequest,
    GetRequest,
    RemoveRequest,
    UpdateServiceRequest,
    WatchRequest,
)
from skep.domain.messages.files import CreateConfigRequest
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import ConfigSpec
from skep.errors import BudgetExceeded, CallError, Code
from skep.identity.certificates import read_caller
from skep.manager.api.control.core import planning
from skep.manager.api.dockerapi.messages import Request, Response
from skep.manager.api.webui import accounts
from skep.manager.orchestration.identity import budgets, meter
from skep.manager.orchestration.identity.meter import UserMeter
from skep.manager.orchestration.identity.permissions import BUDGETS, PERMISSIONS
from skep.rpc.errors import grpc
from skep.rpc.server import CONVERSION_LIMIT_BYTES
from skep.runtime.env import Sandbox
from skep.runtime.sandbox import ProcessSandbox
from skep.ui.changes import ACTIONS
from tests.support.sandbox import NICENESS
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.api.webui.browser import Browser, visit
from tests.unit.manager.server import protobuf_client
from tests.unit.manager.server.bank import first_response
from tests.unit.manager.server.stage import GET, Stage, running_manager

T = TypeVar("T")
CONTROL = "skep.v1.Control/"
STACK_FILE = "name: dora\nservices:\n  web: {image: web, x-engine: docker}\n"


def deployment(request_id: str, services: int = 1, **fields: Any) -> DeployStackRequest:
    specs = tuple(replace(spec(f"dora_{number}"), **fields) for number in range(services))
    return DeployStackRequest(request_id=request_id, spec=StackSpec(name="dora", services=specs))


@pytest.mark.slow
def test_every_call_and_action_declares_a_permission_and_a_budget(tmp_path: Path) -> None:
    async def script(browser: Browser) -> None:
        served = browser.stage.node.web_ui_context(browser.stage.admin.identity).service
        methods = {name.removeprefix(FORWARDED) for name in (*served.calls, *served.streams)}
        assert methods <= PERMISSIONS.keys() == BUDGETS.keys()

    visit(tmp_path, script)
    assert {action.call for action in ACTIONS.values()} <= PERMISSIONS.keys() & METHODS.keys()


def count_values(value: object) -> int:
    if isinstance(value, dict):
        return 1 + len(value) + sum(map(count_values, value.values()))
    return 1 + sum(map(count_values, value)) if isinstance(value, list) else 1


def test_values_are_counted_as_the_decoder_sees_them() -> None:
    """The sample has strings, binary data, extensions and integers of every width."""
    sizes = (0, 1, 2, 4, 8, 16, 31, 32, 256, 70_000)
    value: list[object] = [
        *(None, True, 0.5, [None] * 16, dict.fromkeys("abcdefghijklmnopq"), {"a": []}),
        *(sign * (1 << bits) for sign in (1, -1) for bits in (0, 7, 8, 16, 32)),
        *(item for n in sizes for item in ("x" * n, bytes(n), msgspec.msgpack.Ext(1, bytes(n)))),
    ]
    data, count = msgspec.msgpack.encode(value), count_values(value)
    assert budgets.has_more_values(data, count - 1)
    assert not budgets.has_more_values(data, count)


@pytest.mark.slow
def test_oversized_requests_are_rejected_in_every_encoding(tmp_path: Path) -> None:
    async def test(stage: Stage) -> None:
        dora = await stage.user("dora", UserRole.DEPLOYER, "dora*")
        long = GetRequest(ref="x" * budgets.SMALL.size_bytes)
        assert "limit: 131072" in await stage.try_call(dora, f"{CONTROL}GetNode", long)
        assert "NOT_FOUND" in await stage.try_call(stage.admin, f"{CONTROL}GetNode", long)
        many = replace(deployment("1"), spec=StackSpec(name="dora", omitted=("",) * 200_000))
        assert "150000 values" in await stage.try_call(dora, f"{CONTROL}DeployStack", many)
        with pytest.raises(CallError, match="the Watch request is too large"):
            await first_response(stage, dora, f"{CONTROL}Watch", WatchRequest(kinds=(long.ref,)))
        async with protobuf_client.channel(stage, dora) as channel:
            for request, problem in (
                (long, "the GetNode request is too large"),
                (
                    GetRequest(ref="x" * CONVERSION_LIMIT_BYTES),
                    "exceeds the limit of .* for protobuf and JSON",
                ),
            ):
                with pytest.raises(grpc.aio.AioRpcError, match=problem):
                    await protobuf_client.call(channel, f"{CONTROL}GetNode", request)
        current_caller.set(read_caller(dora.tls_material.chain))
        body = json.dumps({"Name": [0] * 200_000}).encode()
        response = await stage.node.gateway.serve(Request("POST", "/services/create", body=body))
        assert isinstance(response, Response)
        assert (response.status, b"150000 values" in response.body) == (400, True)

    protobuf_client.run(tmp_path, test)


@pytest.mark.slow
def test_each_message_of_a_reflection_stream_is_checked(tmp_path: Path) -> None:
    async def test(stage: Stage) -> None:
        async with protobuf_client.channel(
            stage, await stage.user("vera", UserRole.VIEWER)
        ) as channel:
            stub: Any = ServerReflectionStub(channel)
            stream = stub.ServerReflectionInfo()
            await stream.write(ServerReflectionRequest(list_services="*"))
            assert (await stream.read()).list_services_response.service
            await stream.write(ServerReflectionRequest(host="x" * budgets.SMALL.size_bytes))
            with pytest.raises(grpc.aio.AioRpcError, match="limit: 131072"):
                await stream.read()

    protobuf_client.run(tmp_path, test)


@pytest.mark.slow
def test_responses_count_only_until_they_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def script(browser: Browser) -> None:
        stage, config = browser.stage, ConfigSpec(name="big", data=b"x" * 100_000)
        create = CreateConfigRequest(request_id="config", spec=config)
        await stage.call(stage.admin, f"{CONTROL}CreateConfig", create)
        dora = await stage.user("dora", UserRole.DEPLOYER)
        await browser.log_in(await browser.link(dora))
        for limit_bytes, is_served in ((150_000, True), (0, False)):
            monkeypatch.setattr(meter, "UNSENT_LIMIT_BYTES", limit_bytes)
            for _ in range(4):
                outcome = await stage.try_call(dora, f"{CONTROL}GetConfig", GetRequest(ref="big"))
                assert (outcome == "done") is is_served
                assert ((await browser.get("/ask/file?ref=big"))[0] == 200) is is_served

    visit(tmp_path, script)


@pytest.mark.slow
def test_quotas_are_checked_before_the_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(planning, "place")

    async def test(stage: Stage) -> None:
        dora = await stage.user("dora", UserRole.DEPLOYER, "dora*")
        # These services are invalid, so validating them would give a different error.
        crowd = deployment("1", services=1001, replicas=-1)
        assert "--objects" in await stage.try_call(dora, f"{CONTROL}DeployStack", crowd)
        plan = PlanStackRequest(deploy=deployment("", replicas=10_000))
        assert "--tasks" in await stage.try_call(dora, f"{CONTROL}PlanStack", plan)

    protobuf_client.run(tmp_path, test)


class SlowTransactions(Sandbox):
    """Every transaction and plan exceeds the time limit, after it has done all of its writes."""

    def run_limited(self, limit_s: float, function: Callable[[], T]) -> T:
        result = function()
        if getattr(function, "func", None) is not codec.decode:
            raise BudgetExceeded("needs too much time")
        return result


@pytest.mark.slow
def test_the_time_limit_applies_to_new_specs_only(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path, SlowTransactions()) as stage:
            dora = await stage.user("dora", UserRole.DEPLOYER, "dora*")
            tables, deploy = stage.node.store.tables, f"{CONTROL}DeployStack"
            assert "nothing was changed" in await stage.try_call(dora, deploy, deployment("1"))
            plan = PlanStackRequest(deploy=deployment(""))
            assert "too much time" in await stage.try_call(dora, f"{CONTROL}PlanStack", plan)
            assert not tables.all(Stack)
            await stage.call(stage.admin, deploy, deployment("2"))
            (stored,) = tables.all(Stack)
            await stage.call(stage.admin, deploy, deployment("3", replicas=2))
            rollback = replace(deployment("4", replicas=3), rollback=True)
            assert "too much time" in await stage.try_call(dora, deploy, rollback)
            await stage.call(dora, deploy, replace(rollback, spec=stored.spec))
            (service,) = tables.all(Service)
            scaled = replace(service.spec, replicas=0)
            scale = UpdateServiceRequest(request_id="5", ref=service.id, spec=scaled)
            await stage.call(dora, f"{CONTROL}UpdateService", scale)
            await stage.call(
                dora, f"{CONTROL}RemoveStack", RemoveRequest(request_id="6", ref="dora")
            )

    asyncio.run(test())


@pytest.mark.slow
def test_every_entry_point_waits_for_a_user_in_debt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The request's first wait is for the meter, which is replaced by an error here."""

    async def wait(self: UserMeter) -> None:
        if meter.limited_name(current_caller.get()):
            raise CallError(Code.ABORTED, "in debt")

    async def script(browser: Browser) -> None:
        stage = browser.stage
        vera = await stage.user("vera", UserRole.VIEWER)
        await browser.log_in(await browser.link(vera))
        monkeypatch.setattr(UserMeter, "wait", wait)
        # Also for requests that would be denied, or that make no call.
        assert "in debt" in await stage.try_call(vera, f"{CONTROL}DeployStack", deployment("1"))
        assert "in debt" in (await browser.get("/me"))[1]
        async with protobuf_client.channel(stage, vera) as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="in debt"):
                await protobuf_client.call(channel, GET, GetClusterRequest())
        current_caller.set(read_caller(vera.tls_material.chain))
        response = await stage.node.gateway.serve(Request("GET", "/_ping"))
        assert isinstance(response, Response)
        assert b"in debt" in response.body

    visit(tmp_path, script)


class CountingSandbox(ProcessSandbox):
    """The real sandbox, with the names of the functions that it ran in a child."""

    def __init__(self) -> None:
        super().__init__(child_niceness=NICENESS)
        self.jobs: list[str] = []

    async def run_isolated(self, function: Callable[..., T], *arguments: object) -> T:
        self.jobs.append(function.__name__)
        return await super().run_isolated(function, *arguments)


@pytest.mark.slow
def test_the_web_ui_parses_files_after_authorization_and_in_a_child(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sandbox = CountingSandbox()
    # The heap of a test process is large, so one garbage collection could exceed the real limits.
    monkeypatch.setattr(meter, "TIME_LIMIT_S", 60)
    monkeypatch.setattr(accounts, "INLINE_LIMIT_S", 60)
    # Users are charged elapsed time, so a stall of two seconds would reject their next request.
    monkeypatch.setattr(meter, "TIME_FACTOR", 0)

    async def script(browser: Browser) -> None:
        await browser.log_in(await browser.link(await browser.stage.user("vera", UserRole.VIEWER)))
        assert (await browser.post("/do/deploy", {"file": STACK_FILE}))[0] == 403
        dora = await browser.stage.user("dora", UserRole.DEPLOYER, "dora*")
        await browser.log_in(await browser.link(dora))
        assert (await browser.post("/do/scale", {"ref": "x" * 20_000}))[0] == 413
        _, body = await browser.post("/do/deploy", {"file": STACK_FILE, "name": "bank"})
        assert "is limited to the stacks" in body
        assert sandbox.jobs == []

        _, body = await browser.post("/do/deploy", {"file": STACK_FILE.replace("image", "imagee")})
        assert json.loads(body)["problems"][0]["line"] == 3
        # Twenty configs with the same content.
        configs = "".join(f"  c{number}: {{file: ./data}}\n" for number in range(20))
        uses = ", ".join(f"c{number}" for number in range(20))
        text = (
            STACK_FILE.replace("docker}", f"docker, configs: [{uses}]}}") + f"configs:\n{configs}"
        )
        files = {"data": b64encode(os.urandom(500_000)).decode()}
        status, body = await browser.post("/do/deploy", {"file": text, "files": files})
        assert (status, "expands to more than 8 MiB" in body) == (413, True), body
        assert (await browser.post("/do/deploy", {"file": STACK_FILE, "is_confirmed": 1}))[0] == 200
        assert browser.stage.node.store.tables.named(Service, "dora_web")
        assert sandbox.jobs == ["read"] * 3

    visit(tmp_path, script, sandbox)


class Pickling(Sandbox):
    """Nothing finishes within the inline limit. Jobs are copied as they would be for a child."""

    def run_limited(self, limit_s: float, function: Callable[[], T]) -> T:
        if limit_s == accounts.INLINE_LIMIT_S:
            raise BudgetExceeded("needs too much time")
        return function()

    async def run_isolated(self, function: Callable[..., T], *arguments: object) -> T:
        function, arguments = pickle.loads(pickle.dumps((function, arguments)))
        result = function(*arguments)
        msgspec.msgpack.encode(result)
        return pickle.loads(pickle.dumps(result))  # type: ignore[no-any-return]


def test_slow_views_can_move_to_a_child(tmp_path: Path) -> None:
    async def script(browser: Browser) -> None:
        await browser.log_in(await browser.link(browser.stage.admin))
        volume = (
            STACK_FILE.replace("docker}", "docker, volumes: ['data:/d']}") + "volumes: {data: }"
        )
        for path, body in (
            ("/do/deploy", {"file": STACK_FILE, "is_confirmed": True}),
            ("/do/deploy", {"file": volume, "is_confirmed": True}),
            ("/do/rollback-stack", {"ref": "dora", "revision": 1}),
            ("/do/edit", {"ref": "dora_web", "image": "web:2"}),
        ):
            status, text = await browser.post(path, body)
            assert status == 200, text
        for path in ("stack?ref=dora", "service?ref=dora_web", "diff?ref=dora_web"):
            status, text = await browser.get(f"/ask/{path}")
            assert status == 200, text

    visit(tmp_path, script, Pickling())
