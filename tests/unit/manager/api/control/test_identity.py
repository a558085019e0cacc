"""Tests for the identity service: joining, leaving, and races between promotion and demotion."""

from __future__ import annotations

import asyncio
import time
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from skep.api import codec
from skep.domain.base import SECOND_NS, ClusterId, NodeId, Struct, VolumeId, replace
from skep.domain.compatibility import FEATURE_LEVEL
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
from skep.domain.rows.notifications import Notification, NotificationChannel
from skep.domain.rows.objects import Cluster, Task, Volume
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Rejected
from skep.identity import authority, certificates
from skep.identity.certificates import DAY_S
from skep.manager.api.control.identity import SERVICE, IdentityService
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.raft.core import members
from skep.manager.database.raft.core.members import Member, Members
from skep.manager.database.store.core.features import mark_upgraded
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.nodes import ManagerRow, record_managers
from skep.manager.workloads.authorization.core.audit import discard
from skep.manager.workloads.nodes.core.nodes import remove_node
from skep.runtime.env import LoopClock, WallNs, real_env
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.build import node, task
from tests.unit.manager.fake_raft import FakeRaft

CLUSTER = ClusterId("c1")
DEADLINE_S = 60.0


class Raft(FakeRaft):
    """A fake Raft that changes membership immediately, except that additions wait for
    `allow_add`.
    """

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.members = members.sorted_members((Member(1, "a", True, "n1", "m1", "a"),))
        self.add_requested, self.allow_add = asyncio.Event(), asyncio.Event()

    async def add_member(self, member: Member, *, deadline_s: float) -> None:
        self.add_requested.set()
        await self.allow_add.wait()
        self.members = members.with_learner(self.members, member)

    async def remove_member(self, raft_id: int, *, deadline_s: float) -> None:
        self.members = members.without(self.members, raft_id)


class LateClock(LoopClock):
    """A clock with a wall time that lags by `behind_ns`."""

    behind_ns = 0

    def wall(self) -> WallNs:
        return WallNs(super().wall() - self.behind_ns)


class Manager:
    """A leader's identity service, with a node that is being promoted to manager."""

    def __init__(self) -> None:
        self.clock = LateClock()
        env = real_env("m1", cast(Any, None), cast(Any, None))
        env = env._replace(clock=self.clock)
        self.store = Store(env)
        self.raft = Raft(self.store)
        leader = LeaderClient(env, is_leader=True)
        raft: Any = self.raft
        service = IdentityService(env, self.store, leader, raft, CLUSTER, discard, AsyncMock())
        self.handlers = service.handlers()
        self.rows: tuple[Any, ...] = (
            Cluster(id=CLUSTER),
            authority.create_authority(CLUSTER, time.time_ns(), env.ids),
            replace(node("n2"), desired_role=NodeRole.MANAGER),
        )

    async def start(self) -> None:
        def write(tx: Any) -> None:
            for row in self.rows:
                tx.create(row)

        await self.store.update(write)

    async def call(self, role: Role, name: str, method: str, request: Struct) -> bytes:
        identity = Identity(cluster_id=CLUSTER, role=role, name=name)
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        return await self.handlers[f"{SERVICE}/{method}"](codec.encode(request))

    async def become_manager(self, feature_level: int = FEATURE_LEVEL) -> bytes:
        request = BecomeManagerRequest(
            public_key=certificates.public_key(certificates.new_key()),
            control_address="10.0.0.2:7400",
            raft_address="10.0.0.2:7401",
            feature_level=feature_level,
        )
        return await self.call(Role.WORKER, "n2", "BecomeManager", request)


def test_relay_data_plane_rejects_joins_from_other_machines() -> None:
    async def test() -> None:
        manager = Manager()
        local_node = node("n1")
        manager.rows += (
            replace(local_node, description=replace(local_node.description, plane="relay")),
        )
        await manager.start()
        key = certificates.public_key(certificates.new_key())
        remote_join = JoinRequest(public_key=key, name="n3", address="192.0.2.3")
        with pytest.raises(
            CallError, match="the relay data plane, which supports only a single machine"
        ):
            await manager.call(Role.JOIN_WORKER, "", "Join", remote_join)
        assert manager.store.tables.named(Node, "n3") is None
        await manager.call(Role.JOIN_WORKER, "", "Join", replace(remote_join, address="127.32.0.3"))
        assert manager.store.tables.named(Node, "n3") is not None

    asyncio.run(test())


def test_expired_join_token_is_replaced_on_request() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.start()

        async def token(**fields: Any) -> GetJoinTokenResponse:
            request = GetJoinTokenRequest(role=NodeRole.WORKER, **fields)
            return codec.decode(
                GetJoinTokenResponse,
                await manager.call(Role.ADMIN, "admin", "GetJoinToken", request),
            )

        expires_at_ns = (await token()).expires_at_ns
        assert expires_at_ns is not None
        assert expires_at_ns <= manager.clock.wall() + DAY_S * SECOND_NS
        with pytest.raises(Rejected, match="at least 60 seconds"):
            await token(rotate=True, lifetime_s=59)
        with pytest.raises(Rejected, match="only when rotating the token"):
            await token(lifetime_s=2 * DAY_S)
        first = await token(rotate=True, lifetime_s=DAY_S)
        assert first.expires_at_ns is not None
        assert await token() == first
        manager.clock.behind_ns = (60 - DAY_S) * SECOND_NS
        second = await token()
        assert second.token != first.token
        assert second.expires_at_ns is not None
        assert second.expires_at_ns >= first.expires_at_ns
        assert (await token(rotate=True, lifetime_s=0)).expires_at_ns is None

    asyncio.run(test())


def test_new_nodes_and_promotions_are_announced_once() -> None:
    async def test() -> None:
        manager = Manager()
        manager.rows += (NotificationChannel(id="ops", kind="webhook"),)
        await manager.start()
        for role, name in ((Role.JOIN_WORKER, "n3"), (Role.JOIN_MANAGER, "n4")):
            key = certificates.public_key(certificates.new_key())
            join = JoinRequest(public_key=key, name=name, address="192.0.2.3")
            promote = SetNodeRoleRequest(ref=name, role=NodeRole.MANAGER)
            for _ in range(2):
                await manager.call(role, "", "Join", join)
                await manager.call(Role.ADMIN, "admin", "SetNodeRole", promote)
        assert [row.title for row in manager.store.tables.all(Notification)] == [
            "Worker n3 has joined",
            "Node n3 was promoted to manager",
            "Manager n4 has joined",
        ]

    asyncio.run(test())


def names(membership: Members) -> list[str]:
    return [member.node_id for member in membership.members]


def test_demotion_during_promotion_removes_raft_member() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.start()
        promotion = asyncio.ensure_future(manager.become_manager())
        await manager.raft.add_requested.wait()
        demote = SetNodeRoleRequest(ref="n2", role=NodeRole.WORKER)
        await manager.call(Role.ADMIN, "admin", "SetNodeRole", demote)
        manager.raft.allow_add.set()
        with pytest.raises(CallError, match="demoted or removed while it was being promoted"):
            await promotion
        assert names(manager.raft.members) == ["n1"]
        assert manager.store.tables.get(Revocation, "manager/n2") is not None

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await test()

    asyncio.run(bounded())


def test_promotion_during_demotion_removes_raft_member() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.start()
        store: Any = manager.store
        update = store.update

        async def promote_then_update(write: Any, **more: Any) -> Any:
            """Promote the node after its Raft members are removed but before the demotion is
            written.
            """
            store.update = update
            manager.raft.allow_add.set()
            await asyncio.create_task(manager.become_manager())
            return await update(write, **more)

        store.update = promote_then_update
        demote = SetNodeRoleRequest(ref="n2", role=NodeRole.WORKER)
        await manager.call(Role.ADMIN, "admin", "SetNodeRole", demote)
        assert names(manager.raft.members) == ["n1"]

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await test()

    asyncio.run(bounded())


def test_previous_release_cannot_become_a_manager_of_an_upgraded_cluster() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.start()
        await manager.store.update(mark_upgraded)
        manager.raft.allow_add.set()
        with pytest.raises(CallError, match="runs an earlier release"):
            await manager.become_manager(FEATURE_LEVEL - 1)
        assert len(manager.raft.members.members) == 1
        await manager.become_manager()
        assert len(manager.raft.members.members) == 2

    asyncio.run(test())


def test_own_node_shows_promotion_before_dispatcher_records_it() -> None:
    """Otherwise `skep leave` right after `skep join` would leave the Raft member behind."""

    async def test() -> None:
        manager = Manager()
        await manager.start()
        manager.raft.allow_add.set()
        await manager.become_manager()
        response = await manager.call(Role.WORKER, "n2", "GetOwnNode", GetOwnNodeRequest())
        assert codec.decode(Node, response).control_address == "10.0.0.2:7400"

    asyncio.run(test())


@pytest.mark.parametrize("next_step", ["leave", "remove"])
def test_demoted_manager_can_leave_immediately(next_step: str) -> None:
    """The dispatcher does not record the managers until its next tick."""

    async def test() -> None:
        manager = Manager()
        await manager.start()
        manager.raft.allow_add.set()
        await manager.become_manager()
        rows = [
            ManagerRow(NodeId(member.node_id), member.name, "a:1")
            for member in manager.raft.members.members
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


def test_leaving_with_only_copy_of_volume_requires_force() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.start()
        location = copy_on("n2", "db", 1)
        volume = Volume(id=VolumeId("v1"), name="data", ledger=build_ledger(location))
        await manager.store.update(lambda tx: tx.create(volume))
        for method in ("CheckLeave", "Leave"):
            with pytest.raises(CallError, match="only copy of volumes data \\(used by db\\)"):
                await manager.call(Role.WORKER, "n2", method, LeaveRequest())
        await manager.call(Role.WORKER, "n2", "CheckLeave", LeaveRequest(force=True))
        assert manager.store.tables.get(Node, "n2") is not None
        await manager.call(Role.WORKER, "n2", "Leave", LeaveRequest(force=True))
        assert manager.store.tables.get(Node, "n2") is None
        stored = manager.store.tables.get(Volume, "v1")
        assert stored is not None
        assert [(lost.service_name, lost.slot) for lost in stored.ledger.waiting] == [("db", 1)]

    asyncio.run(test())


def test_leaving_with_running_job_requires_force() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.start()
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


def test_root_is_rotated_once_per_count() -> None:
    """Docker API clients send the same settings repeatedly."""

    async def test() -> None:
        manager = Manager()
        await manager.start()

        async def rotate(count: int) -> int:
            """Request a rotation and return the CA's serial."""
            request = RotateRootRequest(count=count)
            await manager.call(Role.ADMIN, "admin", "RotateRoot", request)
            (row,) = manager.store.tables.all(Authority)
            # Finish the rotation, as if all nodes had their new certificates.
            await manager.store.update(lambda tx: tx.update(replace(row, cross_signed=b"")))
            return row.serial

        assert [await rotate(count) for count in (1, 1, 2, 2, 0, 2, 1)] == [2, 2, 3, 3, 4, 4, 5]

    asyncio.run(test())


def test_leader_with_lagging_clock_does_not_issue_expired_certificates() -> None:
    async def test() -> None:
        manager = Manager()
        await manager.start()
        # The store has recorded a later time than the clock shows.
        manager.clock.behind_ns = 3 * 365 * certificates.DAY_S * SECOND_NS
        manager.raft.allow_add.set()
        response = codec.decode(BecomeManagerResponse, await manager.become_manager())
        assert response.identity.expires_at_ns > time.time_ns()

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await test()

    asyncio.run(bounded())
