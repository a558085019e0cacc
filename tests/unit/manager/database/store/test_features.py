"""New tables and fields stay unused until every manager can store them."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.managers import ManagerReport, ManagerReportResponse
from skep.domain.options.option import with_value
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.objects import Cluster, Object
from skep.domain.spec.backups import BackupSpec
from skep.errors import CallError
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.leader.status import METHOD, StatusReporter
from skep.manager.database.store.core.features import FEATURE_LEVEL
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from tests.unit.manager.build import service
from tests.unit.manager.database.store.test_store import add, with_store
from tests.unit.manager.fake_raft import FakeRaft

NEW_ROWS = (
    BackupSettings(id=SETTINGS_ID),
    with_value(service("s2", "db"), "spec.backup", BackupSpec()),
    with_value(service("s2", "db"), "spec.canary.share", 10),
)


@pytest.mark.parametrize("row", NEW_ROWS, ids=("table", "field", "canary"))
def test_new_data_waits_for_all_managers(row: Object) -> None:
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

        for name, level in (("m2", FEATURE_LEVEL), ("m3", 1), ("m3", FEATURE_LEVEL)):
            with pytest.raises(CallError, match="all managers to be upgraded"):
                await store.update(add(row))
            report = ManagerReport(node_id=NodeId(name), applied_version=0, feature_level=level)
            await reporter.handlers()[METHOD](codec.encode(report))
            await reporter.handle("report")
        await store.update(add(row))

    with_store(body)
