"""Selection of storage nodes for shared volumes, and replacement of lost nodes."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.nodes import Node, NodeState, as_unavailable
from skep.domain.rows.pool import LostBrick, StoragePool, StorageReport, format_report, parse_report
from skep.manager.orchestration.storage.core import pool as rules
from tests.unit.manager.build import storage_node

SYNCED = StorageReport(applied=1, checked=1)
LATER = StorageReport(applied=1, checked=2)
NOW_NS = 10_000 * SECOND_NS


def nodes(*rows: Node) -> dict[NodeId, Node]:
    return {row.id: row for row in rows}


def brick_nodes(pool: StoragePool) -> list[str]:
    return [brick.node_id for brick in pool.bricks]


def three_synced_nodes(**changes: Node) -> dict[NodeId, Node]:
    """Return three nodes with complete copies, and a spare fourth node."""
    rows = {name: storage_node(name, SYNCED) for name in ("n1", "n2", "n3")} | {
        "n4": storage_node("n4")
    }
    return nodes(*(rows | changes).values())


def settled(members: Mapping[NodeId, Node], **changes: object) -> StoragePool:
    """Return a pool of these nodes in its first round."""
    pool = rules.initialize_pool(StoragePool(id="storage", serial=0), members)
    return replace(pool, applied=pool.serial, round=1, **changes)


def test_pool_starts_with_one_copy_or_two_copies_and_an_arbiter() -> None:
    rows = [storage_node(name) for name in ("n1", "n2", "n3", "n4")]
    for count, expected in (
        (1, ["n1"]),
        (2, ["n1"]),
        (3, ["n1", "n2", "n3"]),
        (4, ["n1", "n2", "n3"]),
    ):
        assert (
            brick_nodes(rules.initialize_pool(StoragePool(id="storage"), nodes(*rows[:count])))
            == expected
        )
    only = StoragePool(id="storage", allowed=(NodeId("n3"),))
    assert brick_nodes(rules.initialize_pool(only, nodes(*rows))) == ["n3"]


def test_one_copy_gets_a_second_and_an_arbiter_when_the_third_node_joins() -> None:
    first = storage_node("n1", StorageReport(applied=1))
    pool = rules.initialize_pool(StoragePool(id="storage", serial=0), nodes(first))
    pool = rules.plan_pool(pool, nodes(first, storage_node("n2")), NOW_NS)
    assert (brick_nodes(pool), pool.applied) == (["n1"], 1)
    assert rules.plan_pool(pool, nodes(first, storage_node("n2")), NOW_NS) == pool
    pool = rules.plan_pool(pool, nodes(first, storage_node("n2"), storage_node("n3")), NOW_NS)
    assert (brick_nodes(pool), pool.serial, pool.applied) == (["n1", "n2", "n3"], 2, 1)


def test_lost_node_is_replaced_after_timeout_and_removed_node_immediately() -> None:
    members = three_synced_nodes(n2=storage_node("n2", SYNCED, state=NodeState.DOWN))
    noticed = rules.plan_pool(settled(three_synced_nodes()), members, NOW_NS)
    assert noticed.lost == (LostBrick(node_id=NodeId("n2"), since_ns=NOW_NS),)
    due_ns = rules.next_due_ns(noticed)
    assert due_ns == NOW_NS + noticed.replace_after_ns
    # Reports from before the loss do not count.
    assert brick_nodes(rules.plan_pool(noticed, members, due_ns)) == ["n1", "n2", "n3"]
    members |= nodes(*(storage_node(name, StorageReport(checked=2)) for name in ("n1", "n3")))
    assert brick_nodes(rules.plan_pool(noticed, members, due_ns - 1)) == ["n1", "n2", "n3"]
    assert brick_nodes(rules.plan_pool(noticed, members, due_ns)) == ["n1", "n4", "n3"]
    # The node comes back before the timeout.
    assert rules.plan_pool(noticed, three_synced_nodes(), due_ns).lost == ()
    del members[NodeId("n2")]
    assert brick_nodes(rules.plan_pool(noticed, members, NOW_NS)) == ["n1", "n4", "n3"]


def test_a_new_node_that_is_lost_before_it_has_a_copy_is_replaced_as_well() -> None:
    members = three_synced_nodes(n5=storage_node("n5"))
    del members[NodeId("n1")]
    members |= nodes(storage_node("n2", LATER), storage_node("n3", LATER))
    pool = rules.plan_pool(
        rules.plan_pool(settled(three_synced_nodes()), members, NOW_NS), members, NOW_NS
    )
    assert (brick_nodes(pool), pool.new) == (["n4", "n2", "n3"], ("n4",))
    members[NodeId("n4")] = storage_node("n4", state=NodeState.DOWN)
    pool = rules.plan_pool(pool, members, NOW_NS)
    assert brick_nodes(pool) == ["n4", "n2", "n3"]
    due_ns = rules.next_due_ns(pool)
    assert due_ns is not None
    pool = rules.plan_pool(pool, members, due_ns)
    assert (brick_nodes(pool), pool.new, pool.serial) == (["n5", "n2", "n3"], ("n5",), 3)


@pytest.mark.parametrize(
    "others",
    [
        # The third copy is missing files that the first one has.
        {"n1": storage_node("n1", StorageReport(checked=2, behind=(1, 2)))},
        # It is not yet known which files the other nodes are missing.
        {"n3": storage_node("n3", SYNCED)},
        # The other copy is silent, although its node timeout has not expired.
        {"n1": replace(storage_node("n1", LATER), is_unresponsive=True)},
        # Two nodes are lost, or there is no spare node.
        {"n3": storage_node("n3", LATER, state=NodeState.DOWN)},
        {"n4": storage_node("n4", state=NodeState.DOWN)},
    ],
)
def test_node_that_may_have_the_only_current_copy_is_not_replaced(others: dict[str, Node]) -> None:
    members = three_synced_nodes()
    del members[NodeId("n2")]
    pool = rules.plan_pool(settled(three_synced_nodes()), members, NOW_NS)
    members |= nodes(storage_node("n1", LATER), storage_node("n3", LATER))
    assert brick_nodes(rules.plan_pool(pool, members, NOW_NS)) == ["n1", "n4", "n3"]
    members |= nodes(*others.values())
    assert brick_nodes(rules.plan_pool(pool, members, NOW_NS)) == ["n1", "n2", "n3"]


def test_copies_are_compared_after_an_outage_within_the_node_timeout() -> None:
    members = three_synced_nodes()
    pool = settled(members)
    assert rules.is_healed(pool, members)
    silent = three_synced_nodes(n2=replace(members[NodeId("n2")], is_unresponsive=True))
    pool = rules.plan_pool(rules.plan_pool(pool, silent, NOW_NS), members, NOW_NS)
    assert (pool.lost, rules.is_healed(pool, members)) == ((), False)


def test_pool_problems_and_roles() -> None:
    members = three_synced_nodes(n2=storage_node("n2", SYNCED, state=NodeState.DOWN))
    pool = rules.plan_pool(settled(three_synced_nodes()), members, NOW_NS)
    comparing = "the nodes are comparing their copies"
    assert list(rules.problems(pool, members)) == ["n2 is unavailable", comparing]
    members |= nodes(storage_node("n1", LATER), storage_node("n3", LATER))
    assert list(rules.problems(pool, members)) == ["n2 is unavailable"]
    members[NodeId("n1")] = storage_node("n1", StorageReport(checked=2, behind=(1, 2)))
    unavailable, syncing = rules.problems(pool, members)
    assert unavailable.startswith("n2 is unavailable; it may have the only complete copy")
    assert syncing == "missing files are being synced to n3"
    assert [rules.role_of(pool, NodeId(f"n{n}")) for n in (1, 2, 3, 4)] == [
        *("copy", "copy", "arbiter", "")
    ]
    single = settled(nodes(storage_node("n1")))
    assert "there is only one copy, on n1" in next(iter(rules.problems(single, members)))


def test_nodes_that_cannot_use_the_pool_report_the_reason() -> None:
    unsupported = storage_node("n5")
    attributes = as_unavailable("storage.shared", "GlusterFS isn't installed")
    unsupported = replace(
        unsupported, description=replace(unsupported.description, attributes=attributes)
    )
    members = three_synced_nodes(n5=unsupported)
    expected = "n5 cannot use shared volumes yet: GlusterFS isn't installed"
    assert list(rules.problems(settled(three_synced_nodes()), members))[-1] == expected
    members |= nodes(replace(unsupported, state=NodeState.DOWN))
    assert expected not in rules.problems(settled(three_synced_nodes()), members)


def test_reports_round_trip_through_node_attributes() -> None:
    for report in (SYNCED, StorageReport(applied=7, checked=7, behind=(0, 2))):
        assert parse_report((("storage.pool", format_report(report)),)) == report
    assert parse_report((("storage.pool", "something else"),)) == StorageReport()
