"""The stored form changes only once every manager can read it."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock, patch

import msgspec
import pytest

from skep.api import codec
from skep.domain.base import ClusterId, NodeId, StackId, VolumeId
from skep.domain.messages.managers import ManagerReport, ManagerReportResponse
from skep.domain.rows.objects import Cluster, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import StackSpec
from skep.errors import CallError
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.leader.status import METHOD, StatusReporter
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.features import is_upgraded
from skep.manager.database.store.core.snapshot import Loader
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.manager.orchestration.services import revisions
from skep.runtime.env import Env
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.build import service
from tests.unit.manager.fake_raft import FakeRaft, add, with_store


def deploy(tx: Transaction) -> None:
    act_for(tx, "admin anna")
    revisions.create(tx, service())


def test_deploys_and_the_new_form_wait_for_all_managers() -> None:
    async def store_volume(store: Store, raft: FakeRaft, name: str) -> list[tuple[int, bool]]:
        """Return the formats of the command and of a snapshot, and whether they have ledgers."""
        row = Volume(id=VolumeId(name), name=name, ledger=build_ledger(copy_on("n1", "web")))
        with patch.object(raft, "propose", wraps=raft.propose) as propose:
            await store.update(add(row), term=raft.term)
        (snapshot,), loader = store.snapshot(), Loader()
        loader.add(snapshot)
        assert {volume.ledger for volume in loader.finish(0).tables.all(Volume)} == {row.ledger}
        stored = propose.call_args.args[0], snapshot
        return [(msgspec.msgpack.decode(data)["format"], b"ledger" in data) for data in stored]

    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        await store.update(add(Cluster(id="cluster", feature_level=1)))
        await store.update(add(Stack(id=StackId("s1"), name="shop", spec=StackSpec(name="shop"))))
        leader = LeaderClient(env)
        leader.is_leader, leader.term = True, raft.term
        leader.manager_ids = frozenset(("m1", "m2", "m3"))
        leader.dispatcher = Mock(manager_reported=AsyncMock())
        leader.dispatcher.netproxies_reported.return_value = ManagerReportResponse(term=raft.term)
        endpoints = EndpointServer(env, store, ClusterId("cluster"))
        reporter = StatusReporter(env, store, leader, endpoints, NodeId("m1"))

        for name, level in (("m2", 2), ("m3", 1), ("m3", 2)):
            with pytest.raises(CallError, match="all managers to be upgraded"):
                await store.update(deploy)
            assert await store_volume(store, raft, f"{name}-{level}") == [(1, False), (2, False)]
            assert all(stack.unconverted for stack in store.tables.all(Stack))
            report = ManagerReport(node_id=NodeId(name), applied_version=0, feature_level=level)
            await reporter.handlers()[METHOD](codec.encode(report))
            assert is_upgraded(store.tables) == ((name, level) == ("m3", 2))
            await reporter.handle("report")
        assert [stack.unconverted for stack in store.tables.all(Stack)] == [b""]
        await store.update(deploy)
        assert await store_volume(store, raft, "last") == [(2, True), (3, True)]

    with_store(body)
