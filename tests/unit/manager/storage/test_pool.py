"""Which nodes store shared volumes, and who takes the place of a lost one."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.pool import LostBrick, StoragePool, StorageReport, format_report, parse_report
from skep.manager.storage.core import pool as rules
from tests.unit.manager.build import storing

WHOLE = StorageReport(applied=1, checked=1)
LATER = StorageReport(applied=1, checked=2)
NOW_NS = 10_000 * SECOND_NS


def nodes(*rows: Node) -> dict[NodeId, Node]:
    return {row.id: row for row in rows}


def named(pool: StoragePool) -> list[str]:
    return [brick.node_id for brick in pool.bricks]


def three(**changes: Node) -> dict[NodeId, Node]:
    """Three nodes with whole copies, and a fourth."""
    rows = {name: storing(name, WHOLE) for name in ("n1", "n2", "n3")} | {"n4": storing("n4")}
    return nodes(*(rows | changes).values())


def settled(there: Mapping[NodeId, Node], **changes: object) -> StoragePool:
    """The first round of a pool of these nodes."""
    pool = rules.initialize_pool(StoragePool(id="storage", serial=0), there)
    return replace(pool, applied=pool.serial, round=1, **changes)


def test_it_begins_with_one_copy_or_with_two_and_an_arbiter_and_never_with_two_alone() -> None:
    rows = [storing(name) for name in ("n1", "n2", "n3", "n4")]
    for count, expected in (
        (1, ["n1"]),
        (2, ["n1"]),
        (3, ["n1", "n2", "n3"]),
        (4, ["n1", "n2", "n3"]),
    ):
        assert (
            named(rules.initialize_pool(StoragePool(id="storage"), nodes(*rows[:count])))
            == expected
        )
    only = StoragePool(id="storage", allowed=(NodeId("n3"),))
    assert named(rules.initialize_pool(only, nodes(*rows))) == ["n3"]


def test_one_copy_gets_a_second_and_an_arbiter_when_the_third_node_joins() -> None:
    first = storing("n1", StorageReport(applied=1))
    pool = rules.initialize_pool(StoragePool(id="storage", serial=0), nodes(first))
    pool = rules.plan_pool(pool, nodes(first, storing("n2")), NOW_NS)
    assert (named(pool), pool.applied) == (["n1"], 1)
    assert rules.plan_pool(pool, nodes(first, storing("n2")), NOW_NS) == pool
    pool = rules.plan_pool(pool, nodes(first, storing("n2"), storing("n3")), NOW_NS)
    assert (named(pool), pool.serial, pool.applied) == (["n1", "n2", "n3"], 2, 1)


def test_a_lost_node_is_replaced_after_a_while_and_a_removed_one_at_once() -> None:
    there = three(n2=storing("n2", WHOLE, state=NodeState.DOWN))
    noticed = rules.plan_pool(settled(three()), there, NOW_NS)
    assert noticed.lost == (LostBrick(node_id=NodeId("n2"), since_ns=NOW_NS),)
    due_ns = rules.next_due_ns(noticed)
    assert due_ns == NOW_NS + noticed.replace_after_ns
    # What the others saw before the loss doesn't count.
    assert named(rules.plan_pool(noticed, there, due_ns)) == ["n1", "n2", "n3"]
    there |= nodes(*(storing(name, StorageReport(checked=2)) for name in ("n1", "n3")))
    assert named(rules.plan_pool(noticed, there, due_ns - 1)) == ["n1", "n2", "n3"]
    assert named(rules.plan_pool(noticed, there, due_ns)) == ["n1", "n4", "n3"]
    # It has returned in time.
    assert rules.plan_pool(noticed, three(), due_ns).lost == ()
    del there[NodeId("n2")]
    assert named(rules.plan_pool(noticed, there, NOW_NS)) == ["n1", "n4", "n3"]


def test_a_new_node_that_is_lost_before_it_has_a_copy_is_replaced_as_well() -> None:
    there = three(n5=storing("n5"))
    del there[NodeId("n1")]
    there |= nodes(storing("n2", LATER), storing("n3", LATER))
    pool = rules.plan_pool(rules.plan_pool(settled(three()), there, NOW_NS), there, NOW_NS)
    assert (named(pool), pool.new) == (["n4", "n2", "n3"], ("n4",))
    there[NodeId("n4")] = storing("n4", state=NodeState.DOWN)
    pool = rules.plan_pool(pool, there, NOW_NS)
    assert named(pool) == ["n4", "n2", "n3"]
    due_ns = rules.next_due_ns(pool)
    assert due_ns is not None
    pool = rules.plan_pool(pool, there, due_ns)
    assert (named(pool), pool.new, pool.serial) == (["n5", "n2", "n3"], ("n5",), 3)


@pytest.mark.parametrize(
    "others",
    [
        # The third copy lacks something that the first one has.
        {"n1": storing("n1", StorageReport(checked=2, behind=(1, 2)))},
        # It isn't known yet what the others lack.
        {"n3": storing("n3", WHOLE)},
        # There are two lost ones, or no other node.
        {"n3": storing("n3", LATER, state=NodeState.DOWN)},
        {"n4": storing("n4", state=NodeState.DOWN)},
    ],
)
def test_no_node_is_replaced_that_may_have_the_only_newest_files(others: dict[str, Node]) -> None:
    there = three()
    del there[NodeId("n2")]
    pool = rules.plan_pool(settled(three()), there, NOW_NS)
    there |= nodes(storing("n1", LATER), storing("n3", LATER))
    assert named(rules.plan_pool(pool, there, NOW_NS)) == ["n1", "n4", "n3"]
    there |= nodes(*others.values())
    assert named(rules.plan_pool(pool, there, NOW_NS)) == ["n1", "n2", "n3"]


def test_what_is_said_of_the_pool() -> None:
    there = three(n2=storing("n2", WHOLE, state=NodeState.DOWN))
    pool = rules.plan_pool(settled(three()), there, NOW_NS)
    comparing = "the nodes are comparing their copies"
    assert list(rules.problems(pool, there)) == ["n2 is unavailable", comparing]
    there |= nodes(storing("n1", LATER), storing("n3", LATER))
    assert list(rules.problems(pool, there)) == ["n2 is unavailable"]
    there[NodeId("n1")] = storing("n1", StorageReport(checked=2, behind=(1, 2)))
    away, lacking = rules.problems(pool, there)
    assert away.startswith("n2 is unavailable; it may have the only complete copy")
    assert lacking == "missing files are being synced to n3"
    assert [rules.role_of(pool, NodeId(f"n{n}")) for n in (1, 2, 3, 4)] == [
        *("copy", "copy", "arbiter", "")
    ]
    alone = settled(nodes(storing("n1")))
    assert "there is only one copy, on n1" in next(iter(rules.problems(alone, there)))


def test_nodes_that_cant_use_the_pool_say_why() -> None:
    without = storing("n5")
    notes = (("storage.shared", "none: GlusterFS isn't installed"),)
    without = replace(without, description=replace(without.description, attributes=notes))
    there = three(n5=without)
    expected = "n5 cannot use shared volumes yet: GlusterFS isn't installed"
    assert list(rules.problems(settled(three()), there))[-1] == expected
    there |= nodes(replace(without, state=NodeState.DOWN))
    assert expected not in rules.problems(settled(three()), there)


def test_reports_travel_as_notes() -> None:
    for report in (WHOLE, StorageReport(applied=7, checked=7, behind=(0, 2))):
        assert parse_report((("storage.pool", format_report(report)),)) == report
    assert parse_report((("storage.pool", "something else"),)) == StorageReport()


def test_a_brick_with_an_invalid_stored_address_is_reported_and_replaced() -> None:
    pool = settled(three())
    first, second, third = pool.bricks
    pool = replace(pool, bricks=(first, replace(second, address="--canary"), third))
    noticed = rules.plan_pool(pool, three(), NOW_NS)
    problems = list(rules.problems(noticed, three()))
    assert "n2 has an invalid storage address and is considered lost" in problems
    there = three(**{name: storing(name, StorageReport(checked=2)) for name in ("n1", "n3")})
    replaced = rules.plan_pool(noticed, there, NOW_NS + noticed.replace_after_ns)
    assert named(replaced) == ["n1", "n4", "n3"]
