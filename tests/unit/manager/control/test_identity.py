"""The calls by which nodes become managers, against those that take it back."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from typing import Any, cast

import pytest

from skep.api import codec
from skep.domain.base import SECOND_NS, ClusterId, NodeId, Struct, VolumeId, replace
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.control import RemoveNodeRequest
from skep.domain.messages.joining import (
    BecomeManagerRequest,
    BecomeManagerResponse,
    GetJoinTokenRequest,
    GetJoinTokenResponse,
    GetOwnNodeRequest,
    JoinRequest,
    LeaveRequest,
    RotateRootRequest,
    SetNodeRoleRequest,
)
from skep.domain.rows.authority import Authority, Revocation
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Cluster, Task, Volume, VolumeLocation
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Rejected
from skep.identity import authority, certificates
from skep.identity.certificates import DAY_S
from skep.manager.control.core.nodes import remove_node
from skep.manager.control.identity import SERVICE, IdentityService
from skep.manager.dispatcher.core.nodes import ManagerRow, record_managers
from skep.manager.leader.client import LeaderClient
from skep.manager.raft.core import members
from skep.manager.raft.core.members import Member, Members
from skep.manager.store.store import Store
from skep.runtime.env import LoopClock, WallNs, real_env
from tests.unit.manager.build import node, task
from tests.unit.manager.fake_raft import FakeRaft

CLUSTER = ClusterId("c1")
DEADLINE_S = 60.0


class Raft(FakeRaft):
    """With members, which it changes at once. A manager that is added waits for `let_in`."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.members = members.sorted_members((Member(1, "a", True, "n1", "m1", "a"),))
        self.asked, self.let_in = asyncio.Event(), asyncio.Event()

    async def add_member(self, member: Member, *, deadline_s: float) -> None:
        self.asked.set()
        await self.let_in.wait()
        self.members = members.with_learner(self.members, member)

    async def remove_member(self, raft_id: int, *, deadline_s: float) -> None:
        self.members = members.without(self.members, raft_id)


class LateClock(LoopClock):
    """A clock whose time of day is behind."""

    behind_ns = 0

    def wall(self) -> WallNs:
        return WallNs(super().wall() - self.behind_ns)


class Manager:
    """The service of a leader, and a node that is to be a manager."""

    def __init__(self) -> None:
        self.clock = LateClock()
        env = real_env("m1", cast(Any, None), cast(Any, None))
        env = dataclasses.replace(env, clock=self.clock)
        self.store = Store(env)
        self.raft = Raft(self.store)
        leader = LeaderClient(env, is_leader=True)
        raft: Any = self.raft
        self.handlers = IdentityService(env, self.store, leader, raft, CLUSTER).handlers()
        self.rows: tuple[Any, ...] = (
            Cluster(id=CLUSTER),
            authority.create_authority(CLUSTER, time.time_ns(), env.ids),
            replace(node("n2"), desired_role=NodeRole.MANAGER),
        )

    async def begin(self) -> None:
        def write(tx: Any) -> None:
            for row in self.rows:
                tx.create(row)

        await self.store.update(write)

    async def call(self, role: Role, name: str, method: str, request: Struct) -> bytes:
        identity = Identity(cluster_id=CLUSTER, role=role, name=name)
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        return await self.handlers[f"{SERVICE}/{method}"](codec.encode(request))

    async def become_manager(self) -> bytes:
        request = BecomeManagerRequest(
            public_key=certificates.public_key(certificates.new_key()),
            control_address="10.0.0.2:7400",
            raft_address="10.0.0.2:7401",
        )
        return await self.call(Role.WORKER, "n2", "BecomeManager", request)


def test_a_cluster_in_the_relay_plane_accepts_no_other_machine() -> None:
    async def test() -> None:
        manager = Manager()
        here = node("n1")
        manager.rows += (replace(here, description=replace(here.description, plane="relay")),)
        await manager.begin()
        key = certificates.public_key(certificates.new_key())
        there = JoinRequest(public_key=key, name="n3", address="192.0.2.3")
        with pytest.raises(
            CallError, match="the relay data plane, which supports only a single machine"
        ):
            await manager.call(Role.JOIN_WORKER, "", "Join", there)
        assert manager.store.tables.named(Node, "n3") is None
        await manager.call(Role.JOIN_WORKER, "", "Join", replace(there, address="127.32.0.3"))
        assert manager.store.tables.named(Node, "n3") is not None

    asyncio.run(test())


def test_a_join_token_with_a_life_ends_and_is_replaced_when_it_is_asked_for() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.begin()

        async def token(**more: Any) -> GetJoinTokenResponse:
            request = GetJoinTokenRequest(role=NodeRole.WORKER, **more)
            return codec.decode(
                GetJoinTokenResponse,
                await manager.call(Role.ADMIN, "admin", "GetJoinToken", request),
            )

        assert (await token()).expires_at_ns is None
        with pytest.raises(Rejected, match="at least 60 seconds"):
            await token(rotate=True, life_s=59)
        with pytest.raises(Rejected, match="only when rotating the token"):
            await token(life_s=DAY_S)
        first = await token(rotate=True, life_s=DAY_S)
        assert first.expires_at_ns is not None
        assert await token() == first
        manager.clock.behind_ns = -DAY_S * SECOND_NS
        second = await token()
        assert second.token != first.token
        assert second.expires_at_ns is not None
        assert second.expires_at_ns >= first.expires_at_ns
        assert (await token(rotate=True, life_s=0)).expires_at_ns is None

    asyncio.run(test())


def names(of: Members) -> list[str]:
    return [member.node_id for member in of.members]


def test_a_node_that_is_demoted_while_it_becomes_a_manager_is_none() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.begin()
        becoming = asyncio.ensure_future(manager.become_manager())
        await manager.raft.asked.wait()
        demote = SetNodeRoleRequest(ref="n2", role=NodeRole.WORKER)
        await manager.call(Role.ADMIN, "admin", "SetNodeRole", demote)
        manager.raft.let_in.set()
        with pytest.raises(CallError, match="demoted or removed while it was being promoted"):
            await becoming
        assert names(manager.raft.members) == ["n1"]
        assert manager.store.tables.get(Revocation, "manager/n2") is not None

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await test()

    asyncio.run(bounded())


def test_a_node_that_becomes_a_manager_just_before_it_is_demoted_is_none() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.begin()
        store: Any = manager.store
        update = store.update

        async def late(write: Any, **more: Any) -> Any:
            """The node comes between the removal of its members and what is written of it."""
            store.update = update
            manager.raft.let_in.set()
            await asyncio.create_task(manager.become_manager())
            return await update(write, **more)

        store.update = late
        demote = SetNodeRoleRequest(ref="n2", role=NodeRole.WORKER)
        await manager.call(Role.ADMIN, "admin", "SetNodeRole", demote)
        assert names(manager.raft.members) == ["n1"]

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await test()

    asyncio.run(bounded())


def test_a_node_knows_that_it_is_a_manager_before_the_dispatcher_has_recorded_it() -> None:
    """Or `skep leave` right after `skep join` would leave the manager behind."""

    async def test() -> None:
        manager = Manager()
        await manager.begin()
        manager.raft.let_in.set()
        await manager.become_manager()
        answer = await manager.call(Role.WORKER, "n2", "GetOwnNode", GetOwnNodeRequest())
        assert codec.decode(Node, answer).control_address == "10.0.0.2:7400"

    asyncio.run(test())


@pytest.mark.parametrize("next_step", ["leave", "remove"])
def test_a_demoted_manager_can_go_at_once(next_step: str) -> None:
    """The dispatcher records the managers only later, at its next tick."""

    async def test() -> None:
        manager = Manager()
        await manager.begin()
        manager.raft.let_in.set()
        await manager.become_manager()
        rows = [
            ManagerRow(NodeId(each.node_id), each.name, "a:1")
            for each in manager.raft.members.members
        ]
        await manager.store.update(lambda tx: record_managers(tx, rows))
        demote = SetNodeRoleRequest(ref="n2", role=NodeRole.WORKER)
        await manager.call(Role.ADMIN, "admin", "SetNodeRole", demote)
        if next_step == "leave":
            await manager.call(Role.WORKER, "n2", "Leave", LeaveRequest())
        else:
            request = RemoveNodeRequest(request_id="r", ref="n2", force=True)
            await manager.store.update(lambda tx: remove_node(tx, request))
        assert manager.store.tables.get(Node, "n2") is None

    asyncio.run(test())


def test_a_node_takes_the_only_content_of_a_volume_along_by_force_alone() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.begin()
        place = VolumeLocation(service_name="db", slot=1, node_id=NodeId("n2"))
        volume = Volume(id=VolumeId("v1"), name="data", locations=(place,))
        await manager.store.update(lambda tx: tx.create(volume))
        for method in ("CheckLeave", "Leave"):
            with pytest.raises(CallError, match="only copy of volumes data \\(used by db\\)"):
                await manager.call(Role.WORKER, "n2", method, LeaveRequest())
        await manager.call(Role.WORKER, "n2", "CheckLeave", LeaveRequest(force=True))
        assert manager.store.tables.get(Node, "n2") is not None
        await manager.call(Role.WORKER, "n2", "Leave", LeaveRequest(force=True))
        assert manager.store.tables.get(Node, "n2") is None
        found = manager.store.tables.get(Volume, "v1")
        assert found is not None
        assert [(lost.service_name, lost.slot) for lost in found.lost] == [("db", 1)]

    asyncio.run(test())


def test_a_node_interrupts_a_running_job_by_force_alone() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.begin()
        job = task("t1", TaskState.RUNNING, node_id=NodeId("n2"), run=1)
        web = task("t2", TaskState.RUNNING, node_id=NodeId("n2"))
        await manager.store.update(lambda tx: tx.create(job))
        await manager.store.update(lambda tx: tx.create(web))
        with pytest.raises(CallError, match=r"is running job task web\.1, which would restart"):
            await manager.call(Role.WORKER, "n2", "CheckLeave", LeaveRequest())
        await manager.call(Role.WORKER, "n2", "CheckLeave", LeaveRequest(force=True))
        await manager.store.update(lambda tx: tx.remove(Task, "t1"))
        await manager.call(Role.WORKER, "n2", "CheckLeave", LeaveRequest())

    asyncio.run(test())


def test_a_count_rotates_the_root_once() -> None:
    """Clients of Docker's API send the same settings again and again."""

    async def test() -> None:
        manager = Manager()
        await manager.begin()

        async def rotated(count: int) -> int:
            """The authority's state after a request."""
            request = RotateRootRequest(count=count)
            await manager.call(Role.ADMIN, "admin", "RotateRoot", request)
            (row,) = manager.store.tables.all(Authority)
            # As if all nodes had their new certificates.
            await manager.store.update(lambda tx: tx.update(replace(row, cross_signed=b"")))
            return row.serial

        assert [await rotated(count) for count in (1, 1, 2, 2, 0, 2, 1)] == [2, 2, 3, 3, 4, 4, 5]

    asyncio.run(test())


def test_a_leader_whose_clock_is_years_behind_issues_no_expired_certificates() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.begin()
        # The database remembers a later time than the clock shows.
        manager.clock.behind_ns = 3 * 365 * certificates.DAY_S * SECOND_NS
        manager.raft.let_in.set()
        answer = codec.decode(BecomeManagerResponse, await manager.become_manager())
        assert answer.identity.expires_at_ns > time.time_ns()

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await test()

    asyncio.run(bounded())
