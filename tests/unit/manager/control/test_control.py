"""The API round the cores: request ids, forwarding, and errors that say what was done."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import pytest

from skep.api import codec
from skep.api.methods import METHODS, Streamed
from skep.domain.base import ServiceId, Struct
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
from skep.manager.control import pauses
from skep.manager.control.service import Control
from skep.manager.leader.client import LeaderClient
from skep.manager.raft.core.model import NotLeader, ProposalsFull, ProposalUnknown
from skep.manager.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import service_spec
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.manager.other_manager import other_manager

A = TypeVar("A", bound=Struct)
CREATE, GET, LIST = "CreateService", "GetService", "ListServices"


@dataclass
class FakeDispatcher:
    """What netproxies have applied."""

    is_applied: bool = True
    problems: tuple[Problem, ...] = ()
    seen: int = 0

    def is_applied_everywhere(self, service_id: ServiceId) -> bool:
        return self.is_applied

    def ingress_problems(self, service_name: str) -> tuple[Problem, ...]:
        self.seen += 1
        return self.problems


class Setup:
    """One manager's API."""

    def __init__(self, env: Env) -> None:
        self.env = env
        self.store = Store(env)
        self.raft = FakeRaft(self.store)
        self.dispatcher = FakeDispatcher()
        self.leader = LeaderClient(env, is_leader=True, dispatcher=cast(Any, self.dispatcher))
        self.handlers = Control(env, self.store, self.leader).handlers()

    async def ask(self, name: str, request: Struct, kind: type[A], *, prefix: str = "") -> A:
        data = await self.handlers[f"{prefix}skep.v1.Control/{name}"](codec.encode(request))
        return codec.decode(kind, data)

    async def create(self, request_id: str, **spec: Any) -> Service:
        request = CreateServiceRequest(request_id=request_id, spec=service_spec(**spec))
        return await self.ask(CREATE, request, Service)

    async def uncommitted(self, request_id: str, **spec: Any) -> bytes:
        """The command that would create a service."""
        late: list[bytes] = []

        def lost_sight_of(command: bytes) -> None:
            late.append(command)
            raise ProposalUnknown("no word in time")

        self.raft.fates = [lost_sight_of]
        with pytest.raises(CallError) as caught:
            await self.create(request_id, **spec)
        assert caught.value.code is Code.UNKNOWN
        return late[0]


def with_setup(body: Callable[[Setup], Awaitable[None]]) -> None:
    async def run(env: Env) -> None:
        await body(Setup(env))

    in_simulation(run)


def test_a_mutation_answers_with_the_object_as_it_was_committed() -> None:
    async def body(setup: Setup) -> None:
        of = await setup.create("r1")
        [row] = setup.store.tables.all(Service)
        # On the wire, ports that aren't allocated yet look like no ports.
        assert of == row
        assert of.version == 1

    with_setup(body)


def test_a_retry_gets_the_same_answer_and_does_nothing_twice() -> None:
    async def body(setup: Setup) -> None:
        first = await setup.create("r1")
        assert await setup.create("r1") == first
        request = DeployStackRequest(
            request_id="r2", spec=StackSpec(name="shop", services=(service_spec("shop_a"),))
        )
        done = [await setup.ask("DeployStack", request, DeployStackResponse) for _ in range(2)]
        assert done[0] == done[1]
        assert done[0].created == ("shop_a",)
        gone = [
            await setup.ask(
                "RemoveService", RemoveRequest(request_id="r3", ref="web"), RemoveResponse
            )
            for _ in range(2)
        ]
        assert gone[0] == gone[1]
        assert len(setup.raft.commands) == 3
        assert setup.store.tables.count(IdempotencyRecord) == 3

    with_setup(body)


def test_a_retry_after_an_unknown_outcome_finds_out() -> None:
    async def body(setup: Setup) -> None:
        command = await setup.uncommitted("r1")
        setup.raft.fates = [lambda _: cast(None, setup.raft.commit(command))]
        assert (await setup.create("r1")).version == 1
        assert setup.store.tables.count(Service) == 1

    with_setup(body)


def test_an_error_is_not_kept_so_a_retry_may_succeed() -> None:
    async def body(setup: Setup) -> None:
        with pytest.raises(Rejected):
            await setup.create("r1", replicas=-1)
        await setup.create("r1")

    with_setup(body)


def test_a_request_id_belongs_to_one_intention() -> None:
    async def body(setup: Setup) -> None:
        await setup.create("r1")
        with pytest.raises(Rejected, match="was already used for") as caught:
            await setup.ask(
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
def test_what_raft_says_has_a_code_of_its_own(error: Exception, code: Code) -> None:
    async def body(setup: Setup) -> None:
        def fail(_: bytes) -> None:
            raise error

        setup.raft.fates = [fail]
        with pytest.raises(CallError) as caught:
            await setup.create("r1")
        assert caught.value.code is code
        assert ("retry-after-ms" in caught.value.details) == (code is Code.RESOURCE_EXHAUSTED)

    with_setup(body)


def test_a_follower_passes_calls_on_once_and_unchanged() -> None:
    async def body(setup: Setup) -> None:
        setup.leader.is_leader = False
        setup.leader.address = "127.0.0.2:1"
        of = _on_another()
        asked = []

        async def create(data: bytes) -> bytes:
            asked.append(data)
            return codec.encode(of)

        handlers = {"forwarded/skep.v1.Control/CreateService": create}
        listener = await other_manager(setup.env, setup.leader.address, handlers)
        request = CreateServiceRequest(request_id="r1", spec=service_spec())
        assert await setup.ask(CREATE, request, Service) == of
        assert asked == [codec.encode(request)]
        # A call that was passed on is never passed on again.
        with pytest.raises(CallError) as caught:
            await setup.ask(CREATE, request, Service, prefix=FORWARDED)
        assert caught.value.code is Code.UNAVAILABLE
        assert len(asked) == 1
        await setup.leader.close()
        await listener.close()

    with_setup(body)


def _on_another() -> Service:
    return Service(id=ServiceId("s9"), name="web", spec=service_spec(), version=4, ports=())


def test_without_a_leader_only_stale_reads_are_answered() -> None:
    async def body(setup: Setup) -> None:
        await setup.create("r1")
        setup.leader.is_leader = False
        with pytest.raises(CallError) as caught:
            await setup.ask(GET, GetRequest(ref="web"), ServiceView)
        assert caught.value.code is Code.UNAVAILABLE
        seen = await setup.ask(GET, GetRequest(ref="web", allow_stale=True), ServiceView)
        assert seen.service.name == "web"

    with_setup(body)


def test_a_read_without_a_quorum_is_no_answer() -> None:
    async def body(setup: Setup) -> None:
        async def no_majority(*, deadline_s: float) -> int:
            raise NotLeader(None, "no majority has answered")

        setup.raft.read_index = no_majority  # type: ignore[method-assign]
        with pytest.raises(CallError, match="no quorum"):
            await setup.ask(LIST, ListServicesRequest(), ListServicesResponse)

    with_setup(body)


def test_services_are_there_once_every_netproxy_knows() -> None:
    async def body(setup: Setup) -> None:
        of = await setup.create("r1", replicas=0)
        filled = with_ports(of)
        await setup.store.update(lambda tx: tx.update(filled))
        for is_known in (False, True):
            setup.dispatcher.is_applied = is_known
            seen = await setup.ask(LIST, ListServicesRequest(), ListServicesResponse)
            assert [each.is_converged for each in seen.services] == [is_known]

    with_setup(body)


def test_a_port_that_a_node_cannot_open_is_a_problem_of_its_service() -> None:
    async def body(setup: Setup) -> None:
        of = await setup.create("r1", replicas=0)
        filled = with_ports(of)
        await setup.store.update(lambda tx: tx.update(filled))
        setup.dispatcher.problems = (Problem(text="port 80: Address already in use"),)
        (view,) = (await setup.ask(LIST, ListServicesRequest(), ListServicesResponse)).services
        assert not view.is_converged
        assert (view.problems, view.phase) == (setup.dispatcher.problems, Phase.STARTING)

    with_setup(body)


def test_clients_that_list_at_once_share_a_list(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pauses, "MAX_BUSY_S", -1.0)  # Each service takes a turn of its own.

    async def body(setup: Setup) -> None:
        def five_clients() -> list[asyncio.Task[ListServicesResponse]]:
            asked = (setup.ask(LIST, ListServicesRequest(), ListServicesResponse) for _ in range(5))
            return [setup.env.spawn("client", each) for each in asked]

        for number in range(3):
            await setup.create(f"r{number}", name=f"s{number}", replicas=0)
        command = await setup.uncommitted("r3", name="s3", replicas=0)
        first = five_clients()
        while not setup.dispatcher.seen:
            await setup.env.clock.sleep(0.0)
        # The list that has begun lacks this one, so it isn't for those who ask now.
        setup.raft.commit(command)
        later = five_clients()
        assert {len((await client).services) for client in first} == {3}
        assert {len((await client).services) for client in later} == {4}
        assert setup.dispatcher.seen == 3 + 4

    with_setup(body)


def with_ports(of: Service) -> Service:
    return replace_row(of, ports=())


# Calls that other parts of a manager serve.
ELSEWHERE = frozenset(
    [
        "AddManager",
        "CreatePageLink",
        "DiagnoseNetwork",
        "GetHistory",
        "ListManagers",
        "RemoveManager",
        "Show",
        "ReportAudit",
        "TransferLeadership",
        "UsePageLink",
    ]
)


def test_every_method_has_a_handler_and_its_forwarded_twin() -> None:
    async def body(setup: Setup) -> None:
        plain = {name for name in setup.handlers if not name.startswith(FORWARDED)}
        assert setup.handlers.keys() - plain == {FORWARDED + name for name in plain}
        assert plain == {
            name
            for name, method in METHODS.items()
            if name.startswith(("skep.v1.Control/", "skep.v1.People/"))
            and method.streamed is Streamed.NONE
            and name.rpartition("/")[2] not in ELSEWHERE
        }

    with_setup(body)


def test_bytes_that_are_no_request_are_refused() -> None:
    async def body(setup: Setup) -> None:
        for handler in setup.handlers.values():
            with pytest.raises(Rejected, match="not a "):
                await handler(b"\xff\xff")

    with_setup(body)
