"""The conditions of backup series."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole, NodeState
from skep.domain.spec.backups import BackupPolicy
from skep.manager.controllers.notifications.core.conditions import State
from skep.manager.controllers.notifications.core.copies import observe_backups
from skep.manager.database.store.core.tables import Tables

NODE = Node(
    id=NodeId("w1"), name="w1", role=NodeRole.WORKER, description=NodeDescription(hostname="w1")
)
SERIES = BackupSeries(id="s", volume="data", node_id=NODE.id, policy=BackupPolicy())


@pytest.mark.parametrize(
    ("fields", "problem", "without_node"),
    [
        ({"error": "the dump failed", "error_detail": "canary"}, "failed", State.SUPPRESSED),
        ({"overdue_at_ns": 1}, "is overdue", State.SUPPRESSED),
        ({"corrupt_at_ns": 1}, "is corrupt", State.FAILING),
    ],
)
def test_problems(fields: dict[str, Any], problem: str, without_node: State) -> None:
    tables = Tables()
    tables.put(replace(SERIES, **fields))
    [condition] = observe_backups(tables, 2)
    assert (condition.state, condition.title) == (State.FAILING, f"Backup of data {problem}")
    assert "canary" not in "".join(condition.describe())
    tables.put(replace(NODE, state=NodeState.DOWN))
    assert [condition.state for condition in observe_backups(tables, 2)] == [without_node]
