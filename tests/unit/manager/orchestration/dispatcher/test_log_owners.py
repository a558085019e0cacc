"""Tests for the limits of retained logs, and for how nodes learn of them."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.logs import LogRetention
from skep.domain.messages.control import UpdateClusterRequest
from skep.domain.messages.session import LogDirective
from skep.domain.rows.objects import Cluster
from skep.errors import Rejected
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.log_owners import LogOwners
from skep.manager.workloads.nodes.core.cluster import update_cluster


def update(**fields: Any) -> Transaction:
    tables = Tables()
    tables.put(Cluster(id="c"))
    tx = Transaction(tables, 0)
    update_cluster(tx, UpdateClusterRequest(request_id="r", **fields))
    return tx


def test_new_limits_are_sent_once_and_only_to_nodes_with_logs() -> None:
    owners, changed = LogOwners(), update(log_max_age_ns=0)
    assert owners.update(changed, {"c"}) is None
    assert owners.query(update(), ["x"]) == LogDirective(retention=LogRetention(), removed=("x",))
    assert owners.update(changed, {"c"}) == LogDirective(retention=LogRetention(max_age_ns=0))
    assert owners.update(changed, {"c", "x"}) is None


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("log_max_age_ns", -1),
        ("log_max_age_ns", 30 * 10**9),
        ("log_max_age_ns", 1 << 62),
        ("log_max_size_bytes", 500),
    ],
)
def test_limits_out_of_range_are_rejected(field: str, value: int) -> None:
    with pytest.raises(Rejected, match=field):
        update(**{field: value})
