"""Tests for listing managers and changing the Raft membership."""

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
from skep.manager.api.control.core.managers import manager_views, percentile_ns
from skep.manager.api.control.managers import CONTROL, Managers
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.raft.core.members import Member, Members
from skep.manager.database.raft.core.model import NotLeader, Progress, ProposalUnknown, Stats
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.nodes import ManagerRow, record_managers
from skep.runtime.env import Env
from tests.support.members import voters_at
from tests.support.simulated import in_simulation
from tests.trace.support.instant import InstantClock, InstantStore
from tests.unit.manager.build import node
from tests.unit.manager.other_manager import other_manager

M1, M2 = "127.0.0.1:7100", "127.0.0.2:7100"
M1_ID = NodeId("m1")
THREE = voters_at({1: "m1:7000", 2: "m2:7000", 3: "m3:7000"})
MANAGER_METRICS = ManagerMetrics(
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


def test_latency_percentiles() -> None:
    assert percentile_ns((), 0.5) == 0
    syncs = [milliseconds / 1000 for milliseconds in range(1, 101)]
    percentiles_ms = [percentile_ns(syncs, quantile) // 1_000_000 for quantile in (0.5, 0.99, 1.0)]
    assert percentiles_ms == [51, 100, 100]


def test_leader_reports_lag_of_unreachable_manager() -> None:
    behind = replace(MANAGER_METRICS, last_index=90)
    progress = {2: Progress(95, is_reachable=True), 3: Progress(40, is_reachable=False)}
    rows = manager_views(THREE, 1, {1: MANAGER_METRICS, 2: behind}, progress)
    assert [(row.name, row.role, row.is_reachable, row.lag) for row in rows] == [
        ("m1", ManagerRole.LEADER, True, 0),
        ("m2", ManagerRole.VOTER, True, 10),
        ("m3", ManagerRole.VOTER, False, 60),
    ]
    never_seen = {3: Progress(0, is_reachable=False)}
    assert manager_views(THREE, 1, {1: MANAGER_METRICS}, never_seen)[2].lag is None


def test_without_leader_views_use_self_reported_metrics() -> None:
    rows = manager_views(THREE, None, {2: MANAGER_METRICS}, None)
    assert [row.is_reachable for row in rows] == [False, True, False]
    assert [row.lag for row in rows] == [None, 0, None]


@dataclass
class FakeRaft:
    """The leader of three managers. Membership changes raise `error` if it is set."""

    members: Members = THREE
    me: int = 1
    leader: int | None = 1
    is_leader: bool = True
    term: int = 3
    last_index: int = 100
    commit_index: int = 100
    entries: int = 50
    error: Exception | None = None
    reachable: set[int] = field(default_factory=lambda: {2, 3})
    changes: list[object] = field(default_factory=list)
    stats: Stats = field(default_factory=Stats)

    def progress(self) -> dict[int, Progress]:
        return {peer: Progress(100, is_reachable=peer in self.reachable) for peer in (2, 3)}

    async def _record(self, change: object) -> None:
        if self.error is not None:
            raise self.error
        self.changes.append(change)

    async def add_member(self, member: Member, *, deadline_s: float) -> None:
        await self._record(member.name)

    async def remove_member(self, raft_id: int, *, deadline_s: float) -> None:
        await self._record(raft_id)

    async def transfer_leadership(self, to: int | None, *, deadline_s: float) -> None:
        await self._record(to)


class Setup:
    """The membership handlers of one manager."""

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

    async def expect_error(self, name: str, request: Any) -> CallError:
        with pytest.raises(CallError) as caught:
            await self.call(name, request)
        return caught.value


ADD = AddManagerRequest(
    name="m4", node_id=NodeId("id4"), raft_id=4, control_address=M1, raft_address="127.0.0.1:7000"
)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Rejected("m2 can't be reached"), Code.FAILED_PRECONDITION),
        (ProposalUnknown("no word in time"), Code.UNKNOWN),
    ],
)
def test_membership_change_errors_map_to_status_codes(error: Exception, code: Code) -> None:
    async def body(env: Env) -> None:
        setup = Setup(env)
        setup.raft.error = error
        assert (
            await setup.expect_error("RemoveManager", RemoveManagerRequest(raft_id=2))
        ).code is code
        # The transport reports this as UNAVAILABLE, and the client retries with the next leader.
        setup.raft.error = NotLeader(2)
        with pytest.raises(NotLeader):
            await setup.call("RemoveManager", RemoveManagerRequest(raft_id=1))

    in_simulation(body)


def test_add_manager_rejects_invalid_address_and_duplicate_name() -> None:
    async def body(env: Env) -> None:
        setup = Setup(env)
        setup.store.tables.put(replace(node(), id=NodeId("w1"), name="w1"))
        invalid = replace(ADD, control_address="example.com:1")
        assert (await setup.expect_error("AddManager", invalid)).code is Code.INVALID_ARGUMENT
        duplicate = replace(ADD, name="w1")
        assert (await setup.expect_error("AddManager", duplicate)).code is Code.ALREADY_EXISTS
        await setup.call("AddManager", replace(duplicate, node_id=NodeId("w1")))
        assert setup.raft.changes == ["w1"]

    in_simulation(body)


def test_name_of_removed_manager_is_reusable_immediately() -> None:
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
        [remaining] = setup.store.tables.all(Node)
        assert (remaining.name, remaining.role) == ("m3", NodeRole.WORKER)
        await setup.call("AddManager", replace(ADD, name="m2"))

    in_simulation(body)


def test_name_of_lost_manager_is_reusable_immediately() -> None:
    """After a recovery, the leader removes the rows of lost managers only after a delay."""

    async def body(env: Env) -> None:
        setup = Setup(env)
        lost = ManagerRow(NodeId("lost"), "m4", M1)
        setup.store.commit(lambda tx: record_managers(tx, (lost,)))
        await setup.call("AddManager", ADD)
        assert setup.raft.changes == ["m4"]
        assert not list(setup.store.tables.all(Node))

    in_simulation(body)


def test_leadership_is_transferred_only_to_reachable_manager() -> None:
    async def body(env: Env) -> None:
        setup = Setup(env)
        setup.raft.reachable = {3}
        error = await setup.expect_error("TransferLeadership", TransferLeadershipRequest(raft_id=2))
        assert (error.code, error.message) == (
            Code.FAILED_PRECONDITION,
            "cannot transfer leadership to m2: the manager is unreachable",
        )
        for to in (1, 3, None):
            await setup.call("TransferLeadership", TransferLeadershipRequest(raft_id=to))
        assert setup.raft.changes == [3, None], "manager 1 is already the leader"

    in_simulation(body)


def test_follower_forwards_to_leader_and_lists_managers_without_one() -> None:
    async def body(env: Env) -> None:
        leader, follower = Setup(env), Setup(env)
        follower.leader.is_leader = follower.raft.is_leader = False
        follower.raft.me, follower.raft.leader = 2, None
        unreachable = await follower.expect_error("RemoveManager", RemoveManagerRequest(raft_id=3))
        assert unreachable.code is Code.UNAVAILABLE
        listener = await other_manager(env, M1, leader.managers.handlers())
        follower.leader.address = M1
        await follower.call("RemoveManager", RemoveManagerRequest(raft_id=3))
        assert leader.raft.changes == [3]

        async def list_managers() -> ListManagersResponse:
            response = await follower.call("ListManagers", ListManagersRequest())
            return codec.decode(ListManagersResponse, response)

        assert (await list_managers()).leader_id == "m1"
        await listener.close()
        leaderless = await list_managers()
        assert leaderless.leader_id is None
        assert [row.is_reachable for row in leaderless.managers] == [False, True, False]
        metrics = leaderless.managers[1].metrics
        assert metrics is not None
        assert (metrics.log_bytes, metrics.snapshot_bytes) == (10, 20)
        await asyncio.sleep(0)

    in_simulation(body)
