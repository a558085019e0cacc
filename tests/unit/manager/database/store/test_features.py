"""New tables stay unused until every manager can store them."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.managers import ManagerReport, ManagerReportResponse
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.objects import Cluster
from skep.errors import CallError
from skep.manager.cluster.leader import status
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.leader.status import METHOD, StatusReporter
from skep.manager.database.store.core import features
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from tests.unit.manager.build import service
from tests.unit.manager.fake_raft import FakeRaft, add, with_store


def test_new_table_waits_for_all_managers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(features, "FEATURE_LEVEL", 2)
    monkeypatch.setattr(status, "FEATURE_LEVEL", 2)
    monkeypatch.setattr(features, "TABLE_LEVELS", {BackupSettings: 2})
    row = BackupSettings(id=SETTINGS_ID)

    async def body(env: Env, store: Store, raft: FakeRaft) -> None:
        await store.update(add(Cluster(id="cluster", feature_level=1)))
        leader = LeaderClient(env)
        leader.is_leader, leader.term = True, raft.term
        leader.manager_ids = frozenset(("m1", "m2", "m3"))
        verdict = ManagerReportResponse(term=raft.term).copies
        leader.dispatcher = Mock(manager_reported=AsyncMock(return_value=verdict))
        leader.dispatcher.paths.suspects = ManagerReportResponse(term=raft.term).suspects
        reporter = StatusReporter(env, store, leader, Mock(), NodeId("m1"))
        await store.update(add(service()))

        for name, level in (("m2", 2), ("m3", 1), ("m3", 2)):
            with pytest.raises(CallError, match="all managers to be upgraded"):
                await store.update(add(row))
            report = ManagerReport(node_id=NodeId(name), applied_version=0, feature_level=level)
            await reporter.handlers()[METHOD](codec.encode(report))
            await reporter.handle("report")
        await store.update(add(row))

    with_store(body)
