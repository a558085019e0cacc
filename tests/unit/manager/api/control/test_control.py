"""Tests for the control API's handlers: request IDs, forwarding, and error codes."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from skep.api import codec
from skep.api.methods import METHODS, Streamed
from skep.domain.base import ServiceId
from skep.domain.base import replace as replace_row
from skep.domain.identity import FORWARDED
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    DeployStackResponse,
    GetRequest,
    ListServicesRequest,
    ListServicesResponse,
    RemoveRequest,
    RemoveResponse,
    ServiceView,
)
from skep.domain.rows.objects import IdempotencyRecord, Service
from skep.domain.rows.problems import Phase, Problem
from skep.domain.spec.service import StackSpec
from skep.errors import CallError, Code, Rejected
from skep.manager.database.raft.core.model import NotLeader, ProposalsFull, ProposalUnknown
from skep.manager.database.rpc import pauses
from tests.unit.manager.api.control.handlers import CREATE, GET, LIST, Setup, with_setup
from tests.unit.manager.build import service_spec
from tests.unit.manager.other_manager import other_manager


def test_mutation_returns_committed_object() -> None:
    async def body(setup: Setup) -> None:
        created = await setup.create("r1")
        [row] = setup.store.tables.all(Service)
        # On the wire, unallocated ports are indistinguishable from no ports.
        assert created == row
        assert created.version == 1

    with_setup(body)


def test_retry_is_idempotent() -> None:
    async def body(setup: Setup) -> None:
        first = await setup.create("r1")
        assert await setup.create("r1") == first
        request = DeployStackRequest(
            request_id="r2", spec=StackSpec(name="shop", services=(service_spec("shop_a"),))
        )
        deploys = [await setup.call("DeployStack", request, DeployStackResponse) for _ in range(2)]
        assert deploys[0] == deploys[1]
        assert deploys[0].created == ("shop_a",)
        removals = [
            await setup.call(
                "RemoveService", RemoveRequest(request_id="r3", ref="web"), RemoveResponse
            )
            for _ in range(2)
        ]
        assert removals[0] == removals[1]
        assert len(setup.raft.commands) == 3
        assert setup.store.tables.count(IdempotencyRecord) == 3

    with_setup(body)


def test_retry_after_unknown_outcome_returns_committed_result() -> None:
    async def body(setup: Setup) -> None:
        command = await setup.uncommitted_command("r1")
        setup.raft.commit_hooks = [lambda _: cast(None, setup.raft.commit(command))]
        assert (await setup.create("r1")).version == 1
        assert setup.store.tables.count(Service) == 1

    with_setup(body)


def test_errors_are_not_stored_so_retry_can_succeed() -> None:
    async def body(setup: Setup) -> None:
        with pytest.raises(Rejected):
            await setup.create("r1", replicas=-1)
        await setup.create("r1")

    with_setup(body)


def test_request_id_is_required_and_cannot_be_reused() -> None:
    async def body(setup: Setup) -> None:
        await setup.create("r1")
        with pytest.raises(Rejected, match="was already used for") as caught:
            await setup.call(
                "RemoveService", RemoveRequest(request_id="r1", ref="web"), RemoveResponse
            )
        assert caught.value.field == "request_id"
        with pytest.raises(Rejected, match="request_id: required"):
            await setup.create("")

    with_setup(body)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NotLeader(None), Code.UNAVAILABLE),
        (ProposalUnknown("?"), Code.UNKNOWN),
        (ProposalsFull("full"), Code.RESOURCE_EXHAUSTED),
    ],
)
def test_raft_errors_map_to_status_codes(error: Exception, code: Code) -> None:
    async def body(setup: Setup) -> None:
        def fail(_: bytes) -> None:
            raise error

        setup.raft.commit_hooks = [fail]
        with pytest.raises(CallError) as caught:
            await setup.create("r1")
        assert caught.value.code is code
        assert ("retry-after-ms" in caught.value.details) == (code is Code.RESOURCE_EXHAUSTED)

    with_setup(body)


def test_follower_forwards_calls_once_and_unchanged() -> None:
    async def body(setup: Setup) -> None:
        setup.leader.is_leader = False
        setup.leader.address = "127.0.0.2:1"
        remote = _service_on_leader()
        received = []

        async def create(data: bytes) -> bytes:
            received.append(data)
            return codec.encode(remote)

        handlers = {"forwarded/skep.v1.Control/CreateService": create}
        listener = await other_manager(setup.env, setup.leader.address, handlers)
        request = CreateServiceRequest(request_id="r1", spec=service_spec())
        assert await setup.call(CREATE, request, Service) == remote
        assert received == [codec.encode(request)]
        # A forwarded call is never forwarded again.
        with pytest.raises(CallError) as caught:
            await setup.call(CREATE, request, Service, prefix=FORWARDED)
        assert caught.value.code is Code.UNAVAILABLE
        assert len(received) == 1
        await setup.leader.close()
        await listener.close()

    with_setup(body)


def _service_on_leader() -> Service:
    return Service(id=ServiceId("s9"), name="web", spec=service_spec(), version=4, ports=())


def test_only_stale_reads_succeed_without_leader() -> None:
    async def body(setup: Setup) -> None:
        await setup.create("r1")
        setup.leader.is_leader = False
        with pytest.raises(CallError) as caught:
            await setup.call(GET, GetRequest(ref="web"), ServiceView)
        assert caught.value.code is Code.UNAVAILABLE
        view = await setup.call(GET, GetRequest(ref="web", allow_stale=True), ServiceView)
        assert view.service.name == "web"

    with_setup(body)


def test_read_fails_without_quorum() -> None:
    async def body(setup: Setup) -> None:
        async def no_majority(*, deadline_s: float) -> int:
            raise NotLeader(None, "no majority has answered")

        setup.raft.read_index = no_majority  # type: ignore[method-assign]
        with pytest.raises(CallError, match="no quorum"):
            await setup.call(LIST, ListServicesRequest(), ListServicesResponse)

    with_setup(body)


def test_service_converges_once_all_netproxies_applied_it() -> None:
    async def body(setup: Setup) -> None:
        created = await setup.create("r1", replicas=0)
        allocated = with_ports(created)
        await setup.store.update(lambda tx: tx.update(allocated))
        for is_applied in (False, True):
            setup.dispatcher.has_applied = is_applied
            response = await setup.call(LIST, ListServicesRequest(), ListServicesResponse)
            assert [view.is_converged for view in response.services] == [is_applied]

    with_setup(body)


def test_port_bind_failure_is_reported_as_service_problem() -> None:
    async def body(setup: Setup) -> None:
        created = await setup.create("r1", replicas=0)
        allocated = with_ports(created)
        await setup.store.update(lambda tx: tx.update(allocated))
        setup.dispatcher.problems = (Problem(text="port 80: Address already in use"),)
        (view,) = (await setup.call(LIST, ListServicesRequest(), ListServicesResponse)).services
        assert not view.is_converged
        assert (view.problems, view.phase) == (setup.dispatcher.problems, Phase.STARTING)

    with_setup(body)


def test_concurrent_list_calls_share_one_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pauses, "MAX_BUSY_S", -1.0)  # Yield to the event loop after each service.

    async def body(setup: Setup) -> None:
        def five_clients() -> list[asyncio.Task[ListServicesResponse]]:
            calls = (
                setup.call(LIST, ListServicesRequest(), ListServicesResponse) for _ in range(5)
            )
            return [setup.env.spawn("client", call) for call in calls]

        for number in range(3):
            await setup.create(f"r{number}", name=f"s{number}", replicas=0)
        command = await setup.uncommitted_command("r3", name="s3", replicas=0)
        first = five_clients()
        while not setup.dispatcher.seen:
            await setup.env.clock.sleep(0.0)
        # The list in progress is missing this service, so later callers must not get it.
        setup.raft.commit(command)
        later = five_clients()
        assert {len((await client).services) for client in first} == {3}
        assert {len((await client).services) for client in later} == {4}
        assert setup.dispatcher.seen == 3 + 4

    with_setup(body)


def with_ports(service: Service) -> Service:
    return replace_row(service, ports=())


# Methods that other manager components serve.
ELSEWHERE = frozenset(
    [
        "AddManager",
        "CreateLoginLink",
        "DiagnoseNetwork",
        "GetClusterStatus",
        "GetHistory",
        "ListManagers",
        "RemoveManager",
        "GetTable",
        "ReportAudit",
        "TransferLeadership",
        "UseLoginLink",
    ]
)


def test_every_method_has_direct_and_forwarded_handler() -> None:
    async def body(setup: Setup) -> None:
        plain = {name for name in setup.handlers if not name.startswith(FORWARDED)}
        assert setup.handlers.keys() - plain == {FORWARDED + name for name in plain}
        assert plain == {
            name
            for name, method in METHODS.items()
            if name.startswith(("skep.v1.Control/", "skep.v1.Users/"))
            and method.streamed is Streamed.NONE
            and name.rpartition("/")[2] not in ELSEWHERE
        }

    with_setup(body)


def test_malformed_request_is_rejected() -> None:
    async def body(setup: Setup) -> None:
        for handler in setup.handlers.values():
            with pytest.raises(Rejected, match=r"^invalid \w+: "):
                await handler(b"\xff\xff")

    with_setup(body)
