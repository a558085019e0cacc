"""Lists of managers, and calls that change the membership."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from skep.api import codec
from skep.domain.base import NodeId, replace
from skep.domain.messages.managers import (
    AddManagerRequest,
    ListManagersRequest,
    ListManagersResponse,
    ManagerMetrics,
    ManagerRole,
    RemoveManagerRequest,
    TransferLeadershipRequest,
)
from skep.domain.rows.nodes import Node, NodeRole
from skep.errors import CallError, Code, Rejected
from skep.manager.control.core.managers import manager_views, percentile_ns
from skep.manager.control.managers import CONTROL, Managers
from skep.manager.dispatcher.core.nodes import ManagerRow, record_managers
from skep.manager.leader.client import LeaderClient
from skep.manager.raft.core.members import Member, Members
from skep.manager.raft.core.model import NotLeader, Progress, ProposalUnknown, Stats
from skep.manager.raft.node import RaftNode
from skep.manager.store.store import Store
from skep.runtime.env import Env
from tests.support.members import founded_by
from tests.support.simulated import in_simulation
from tests.trace.support.instant import InstantClock, InstantStore
from tests.unit.manager.build import node
from tests.unit.manager.other_manager import other_manager

M1, M2 = "127.0.0.1:7100", "127.0.0.2:7100"
M1_ID = NodeId("m1")
THREE = founded_by({1: "m1:7000", 2: "m2:7000", 3: "m3:7000"})
FIGURES = ManagerMetrics(
    term=3,
    last_index=100,
    commit_index=100,
    log_entries=50,
    log_bytes=1,
    snapshot_bytes=2,
    syncs=0,
    sync_median_ns=0,
    sync_p99_ns=0,
    sync_max_ns=0,
)


def test_percentiles_of_latencies() -> None:
    assert percentile_ns((), 0.5) == 0
    syncs = [milliseconds / 1000 for milliseconds in range(1, 101)]
    found = [percentile_ns(syncs, share) // 1_000_000 for share in (0.5, 0.99, 1.0)]
    assert found == [51, 100, 100]


def test_the_leader_knows_what_one_that_is_away_lacks() -> None:
    behind = replace(FIGURES, last_index=90)
    progress = {2: Progress(95, is_reachable=True), 3: Progress(40, is_reachable=False)}
    rows = manager_views(THREE, 1, {1: FIGURES, 2: behind}, progress)
    assert [(row.name, row.role, row.is_reachable, row.lag) for row in rows] == [
        ("m1", ManagerRole.LEADER, True, 0),
        ("m2", ManagerRole.VOTER, True, 10),
        ("m3", ManagerRole.VOTER, False, 60),
    ]
    never_seen = {3: Progress(0, is_reachable=False)}
    assert manager_views(THREE, 1, {1: FIGURES}, never_seen)[2].lag is None


def test_without_a_leader_each_is_as_it_says_itself() -> None:
    rows = manager_views(THREE, None, {2: FIGURES}, None)
    assert [row.is_reachable for row in rows] == [False, True, False]
    assert [row.lag for row in rows] == [None, 0, None]


@dataclass
class FakeRaft:
    """A leader of three; changes end as `fate` says."""

    members: Members = THREE
    me: int = 1
    leader: int | None = 1
    is_leader: bool = True
    term: int = 3
    last_index: int = 100
    commit_index: int = 100
    entries: int = 50
    fate: Exception | None = None
    reachable: set[int] = field(default_factory=lambda: {2, 3})
    done: list[object] = field(default_factory=list)
    stats: Stats = field(default_factory=Stats)

    def progress(self) -> dict[int, Progress]:
        return {peer: Progress(100, is_reachable=peer in self.reachable) for peer in (2, 3)}

    async def _do(self, what: object) -> None:
        if self.fate is not None:
            raise self.fate
        self.done.append(what)

    async def add_member(self, member: Member, *, deadline_s: float) -> None:
        await self._do(member.name)

    async def remove_member(self, raft_id: int, *, deadline_s: float) -> None:
        await self._do(raft_id)

    async def transfer_leadership(self, to: int | None, *, deadline_s: float) -> None:
        await self._do(to)


class Setup:
    """One manager's calls."""

    def __init__(self, env: Env) -> None:
        self.raft, self.leader = FakeRaft(), LeaderClient(env, is_leader=True)
        self.leader.node_id = M1_ID
        self.store = InstantStore(InstantClock())
        self.managers = Managers(
            env,
            cast("Store", self.store),
            self.leader,
            cast("RaftNode", self.raft),
            lambda: (10, 20),
        )

    async def call(self, name: str, request: Any) -> bytes:
        return await self.managers.handlers()[f"{CONTROL}/{name}"](codec.encode(request))

    async def refused(self, name: str, request: Any) -> CallError:
        with pytest.raises(CallError) as caught:
            await self.call(name, request)
        return caught.value


ADD = AddManagerRequest(
    name="m4", node_id=NodeId("id4"), raft_id=4, control_address=M1, raft_address="127.0.0.1:7000"
)


@pytest.mark.parametrize(
    ("fate", "code"),
    [
        (Rejected("m2 can't be reached"), Code.FAILED_PRECONDITION),
        (ProposalUnknown("no word in time"), Code.UNKNOWN),
    ],
)
def test_how_a_change_ends_badly(fate: Exception, code: Code) -> None:
    async def body(env: Env) -> None:
        setup = Setup(env)
        setup.raft.fate = fate
        assert (await setup.refused("RemoveManager", RemoveManagerRequest(raft_id=2))).code is code
        # The transport reports this as UNAVAILABLE, and the client asks the next leader.
        setup.raft.fate = NotLeader(2)
        with pytest.raises(NotLeader):
            await setup.call("RemoveManager", RemoveManagerRequest(raft_id=1))

    in_simulation(body)


def test_what_a_new_manager_must_not_be() -> None:
    async def body(env: Env) -> None:
        setup = Setup(env)
        setup.store.tables.put(replace(node(), id=NodeId("w1"), name="w1"))
        wrong = replace(ADD, control_address="example.com:1")
        assert (await setup.refused("AddManager", wrong)).code is Code.INVALID_ARGUMENT
        taken = replace(ADD, name="w1")
        assert (await setup.refused("AddManager", taken)).code is Code.ALREADY_EXISTS
        await setup.call("AddManager", replace(taken, node_id=NodeId("w1")))
        assert setup.raft.done == ["w1"]

    in_simulation(body)


def test_the_name_of_a_removed_manager_is_free_at_once() -> None:
    async def body(env: Env) -> None:
        setup = Setup(env)
        m2 = ManagerRow(NodeId("m2"), "m2", M1)
        worker = replace(node(), id=NodeId("m3"), name="m3")
        setup.store.commit(lambda tx: tx.create(worker))
        m3 = ManagerRow(worker.id, worker.name, M1)
        setup.store.commit(lambda tx: record_managers(tx, (m2, m3)))
        for raft_id in (2, 3):
            await setup.call("RemoveManager", RemoveManagerRequest(raft_id=raft_id))
        # A node that runs tasks stays a worker.
        [left] = setup.store.tables.all(Node)
        assert (left.name, left.role) == ("m3", NodeRole.WORKER)
        await setup.call("AddManager", replace(ADD, name="m2"))

    in_simulation(body)


def test_the_name_of_a_manager_that_was_given_up_is_free_at_once() -> None:
    """After `cluster recover`, the leader removes the rows of lost managers a little later."""

    async def body(env: Env) -> None:
        setup = Setup(env)
        lost = ManagerRow(NodeId("lost"), "m4", M1)
        setup.store.commit(lambda tx: record_managers(tx, (lost,)))
        await setup.call("AddManager", ADD)
        assert setup.raft.done == ["m4"]
        assert not list(setup.store.tables.all(Node))

    in_simulation(body)


def test_only_a_reachable_manager_is_made_the_leader() -> None:
    async def body(env: Env) -> None:
        setup = Setup(env)
        setup.raft.reachable = {3}
        why = await setup.refused("TransferLeadership", TransferLeadershipRequest(raft_id=2))
        assert (why.code, why.message) == (
            Code.FAILED_PRECONDITION,
            "cannot transfer leadership to m2: the manager is unreachable",
        )
        for to in (1, 3, None):
            await setup.call("TransferLeadership", TransferLeadershipRequest(raft_id=to))
        assert setup.raft.done == [3, None], "it leads already"

    in_simulation(body)


def test_others_pass_calls_to_the_leader_and_say_themselves_how_managers_are_without_one() -> None:
    async def body(env: Env) -> None:
        leader, other = Setup(env), Setup(env)
        other.leader.is_leader = other.raft.is_leader = False
        other.raft.me, other.raft.leader = 2, None
        unreachable = await other.refused("RemoveManager", RemoveManagerRequest(raft_id=3))
        assert unreachable.code is Code.UNAVAILABLE
        listener = await other_manager(env, M1, leader.managers.handlers())
        other.leader.address = M1
        await other.call("RemoveManager", RemoveManagerRequest(raft_id=3))
        assert leader.raft.done == [3]

        async def listed() -> ListManagersResponse:
            answer = await other.call("ListManagers", ListManagersRequest())
            return codec.decode(ListManagersResponse, answer)

        assert (await listed()).leader_id == "m1"
        await listener.close()
        alone = await listed()
        assert alone.leader_id is None
        assert [row.is_reachable for row in alone.managers] == [False, True, False]
        figures = alone.managers[1].metrics
        assert figures is not None
        assert (figures.log_bytes, figures.snapshot_bytes) == (10, 20)
        await asyncio.sleep(0)

    in_simulation(body)
