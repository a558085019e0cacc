"""Commands, tables and snapshots produce the same state on every manager."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.messages.control import WatchAction
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import IdempotencyRecord, Object, Revision, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import AuditEntry
from skep.domain.tasktext import quote
from skep.manager.database.store.core import command as module
from skep.manager.database.store.core.command import (
    CHANGE_FRAME_BYTES,
    REQUESTS_AGE_LIMIT_NS,
    REQUESTS_BYTES_LIMIT,
    REQUESTS_FLOOR,
    REQUESTS_LIMIT,
    Change,
    Database,
    WireChange,
    encode_command,
    encode_row,
    wire_size,
)
from skep.manager.database.store.core.snapshot import CHUNK_BYTES, Loader, snapshot_chunks
from skep.manager.database.store.core.tables import KINDS, TABLES, Tables
from tests.support.domain import any_of
from tests.unit.manager.build import node, service, task

ROWS = st.one_of(*(any_of(kind) for kind in KINDS))


def write(*rows: Object, wall_ns: int = 1) -> bytes:
    return encode_command(wall_ns, [encode_row(row) for row in rows])


def remove(kind: str, id_: str, wall_ns: int = 1) -> bytes:
    return encode_command(wall_ns, [WireChange(kind=kind, id=id_)])


def content(database: Database) -> list[Object]:
    return [row for kind in KINDS for row in database.tables.all(kind)]


def without_stamps(row: Object) -> Object:
    return replace(row, version=0, created_at_ns=0, updated_at_ns=0)


def test_task_text_in_a_plain_field_is_committed_as_its_summary() -> None:
    text = "failed: " + quote("canary")
    failed = replace(task(), status=replace(task().status, error=text))
    plain, typed = Database().apply(1, write(replace(node(), name=text), failed))
    assert isinstance(plain.row, Node)
    assert plain.row.name == "failed: [redacted]"
    assert isinstance(typed.row, Task)
    assert typed.row.status.error == text


def test_a_change_has_its_commits_version_and_the_replaced_object() -> None:
    database = Database()
    [created] = database.apply(5, write(node(), wall_ns=100))
    assert created == Change(
        5,
        WatchAction.CREATE,
        node(version=5, created_at_ns=100, updated_at_ns=100),
        None,
    )
    [updated] = database.apply(9, write(node(message="x"), wall_ns=200))
    assert updated == Change(
        9,
        WatchAction.UPDATE,
        node(message="x", version=9, created_at_ns=100, updated_at_ns=200),
        created.row,
    )
    [removed] = database.apply(10, remove("node", "n1", wall_ns=300))
    assert removed == Change(10, WatchAction.REMOVE, updated.row, updated.row)
    assert content(database) == []
    assert (database.version, database.wall_ns) == (10, 300)


def test_removing_a_missing_row_is_a_no_op() -> None:
    assert Database().apply(1, remove("task", "t1")) == []


def test_timestamps_never_decrease_when_new_leader_clock_is_behind() -> None:
    database = Database()
    database.apply(1, write(node("n1"), wall_ns=500))
    [change] = database.apply(2, write(node("n2"), wall_ns=100))
    assert change.row.created_at_ns == 500


def test_commit_at_or_below_current_version_is_a_programming_error() -> None:
    database = Database()
    database.apply(5, write(node()))
    with pytest.raises(AssertionError):
        database.apply(5, write(node()))


@pytest.mark.slow
@settings(deadline=None)
@given(ROWS)
def test_every_row_round_trips_through_a_command(row: Object) -> None:
    database = Database()
    [change] = database.apply(7, write(row))
    assert without_stamps(change.row) == without_stamps(row)
    assert database.tables.get(type(row), row.id) == change.row


@settings(deadline=None)
@given(ROWS)
def test_the_size_of_a_change_is_never_underestimated(row: Object) -> None:
    change = encode_row(row)
    empty_size = len(encode_command(0, []))
    assert len(encode_command(0, [change])) - empty_size <= wire_size(change) + 4
    assert wire_size(change) >= CHANGE_FRAME_BYTES


def test_every_kind_of_row_has_a_table() -> None:
    assert set(TABLES.values()) == set(KINDS)


# ------------------------------------------------------------------------------------- tables

IDS = st.sampled_from(("a", "b", "c"))


@st.composite
def commands(draw: st.DrawFn) -> list[WireChange]:
    """Draw writes and removals of a few rows. Names are unique, as callers guarantee."""
    return [draw(changes()) for _ in range(draw(st.integers(1, 4)))]


@st.composite
def changes(draw: st.DrawFn) -> WireChange:
    id_ = draw(IDS)
    kind = draw(st.sampled_from(("task", "service", "node")))
    if draw(st.booleans()) and draw(st.booleans()):
        return WireChange(kind=kind, id=id_)
    # Each ID has a separate pool of names, so no two rows share a name.
    name = f"{id_}-{draw(st.integers(0, 2))}"
    rows: dict[str, Object] = {
        "task": task(
            id_,
            service_id=ServiceId(draw(st.sampled_from(("s1", "s2")))),
            node_id=draw(st.sampled_from((None, NodeId("n1"), NodeId("n2")))),
        ),
        "service": service(id_, name),
        "node": node(name, id=NodeId(id_)),
    }
    return encode_row(rows[kind])


def reads(tables: Tables) -> Any:
    """Return the results of every read method, independent of row order."""
    return (
        [sorted(tables.all(kind), key=lambda row: row.id) for kind in KINDS],
        [sorted(t.id for t in tables.tasks_of_service(s)) for s in ("s1", "s2", "s3")],
        [sorted(t.id for t in tables.tasks_of_node(n)) for n in ("n1", "n2", "n3")],
        [
            tables.named(kind, f"{id_}-{number}")
            for kind in (Node, Service, Stack)
            for id_ in "abc"
            for number in range(3)
        ],
    )


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(commands(), max_size=12))
def test_indexes_follow_every_write_and_a_snapshot_holds_everything(
    log: list[list[WireChange]],
) -> None:
    database = Database()
    for index, command in enumerate(log, start=1):
        database.apply(index, encode_command(index * 10, command))
        database.tables.check_invariants()
    copy = copy_via_snapshot(database)
    copy.tables.check_invariants()
    assert (copy.version, copy.wall_ns) == (database.version, database.wall_ns)
    assert reads(copy.tables) == reads(database.tables)
    assert content(copy) == content(database)
    # Later commands must have the same effect.
    next_command = write(node("z"), task("z"), wall_ns=10_000)
    assert copy.apply(100, next_command) == database.apply(100, next_command)
    assert list(snapshot_chunks(copy)) == list(snapshot_chunks(database))


def copy_via_snapshot(database: Database) -> Database:
    """Return a new database loaded from a snapshot of `database`."""
    loader = Loader()
    for chunk in snapshot_chunks(database):
        loader.add(chunk)
    return loader.finish(database.version)


def test_snapshot_is_point_in_time_and_has_small_chunks() -> None:
    database = Database()
    for number in range(500):
        database.apply(number + 1, write(node(f"n{number}", message="x" * 1000)))
    before = content(database)
    chunks = snapshot_chunks(database)
    first = next(chunks)
    database.apply(600, write(node("n0"), node("late")))
    database.apply(601, remove("node", "n499"))
    loader = Loader()
    sizes = []
    for chunk in (first, *chunks):
        loader.add(chunk)
        sizes.append(len(chunk))
    assert content(loader.finish(500)) == before
    assert len(sizes) > 10
    assert max(sizes) < 2 * CHUNK_BYTES


def test_format_1_snapshot_is_a_single_chunk() -> None:
    rows = [msgspec.structs.asdict(encode_row(row)) for row in (node("n1"), task("t1"))]
    payload = {"format": 1, "version": 7, "wall_ns": 9, "rows": rows}
    loader = Loader()
    loader.add(msgspec.msgpack.encode(payload))
    database = loader.finish(8)
    assert content(database) == [node("n1"), task("t1")]
    assert (database.version, database.wall_ns) == (8, 9)


def test_a_name_is_free_once_its_row_is_renamed_or_removed() -> None:
    tables = Tables()
    tables.put(service("a", "web"))
    tables.put(service("a", "shop"))
    assert tables.named(Service, "web") is None
    tables.put(service("b", "web"))
    row = tables.named(Service, "web")
    assert row is not None
    assert row.id == "b"
    tables.remove(Service, "b")
    assert tables.named(Service, "web") is None
    tables.check_invariants()


def test_names_in_different_namespaces_do_not_conflict() -> None:
    tables = Tables()
    tables.put(service("a", "web"))
    tables.put(service("b", "web", namespace="other"))
    assert [tables.named(Service, "web", space) for space in ("default", "other", "third")] == [
        service("a", "web"),
        service("b", "web", namespace="other"),
        None,
    ]


# ----------------------------------------------------------------------------------- requests


def request(number: int) -> IdempotencyRecord:
    return IdempotencyRecord(id=f"r{number}", method="m", response=b"a")


def test_idempotency_records_are_limited_by_count() -> None:
    database = Database()
    for start in range(0, REQUESTS_LIMIT + 1000, 1000):
        rows = [request(start + number) for number in range(1000)]
        database.apply(start + 1, write(*rows))
    assert database.tables.count(IdempotencyRecord) == REQUESTS_LIMIT
    assert database.tables.get(IdempotencyRecord, "r999") is None
    assert database.tables.get(IdempotencyRecord, "r1000") is not None


@pytest.mark.slow
def test_idempotency_records_are_limited_by_size() -> None:
    database = Database()
    response = b"a" * (REQUESTS_BYTES_LIMIT // 4)
    for number in range(6):
        large = IdempotencyRecord(id=f"r{number}", method="m", response=response)
        database.apply(number + 1, write(large))
    assert [row.id for row in database.tables.all(IdempotencyRecord)] == ["r2", "r3", "r4", "r5"]
    database.tables.check_invariants()


def test_idempotency_records_are_limited_by_age() -> None:
    database = Database()
    old = [request(number) for number in range(REQUESTS_FLOOR)]
    for index, start in enumerate(range(0, REQUESTS_FLOOR, 500)):
        database.apply(index + 1, write(*old[start : start + 500], wall_ns=1))
    database.apply(10, write(request(REQUESTS_FLOOR), wall_ns=2))
    database.apply(11, write(node(), wall_ns=2 + REQUESTS_AGE_LIMIT_NS))
    assert database.tables.get(IdempotencyRecord, "r0") is None
    assert database.tables.get(IdempotencyRecord, "r1") is not None


def test_clock_jump_does_not_evict_recent_idempotency_records() -> None:
    database = Database()
    database.apply(1, write(request(1), wall_ns=1))
    database.apply(2, write(node(), wall_ns=10 * REQUESTS_AGE_LIMIT_NS))
    assert [row.id for row in database.tables.all(IdempotencyRecord)] == ["r1"]


def test_busy_user_cannot_evict_other_users_from_audit_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "AUDIT_LIMIT", 20)
    monkeypatch.setattr(module, "AUDIT_TRIM", 5)
    database = Database()
    callers = ["adam", "adam", *["dora"] * 30, "eve", *["dora"] * 30]
    for number, caller in enumerate(callers):
        row = IdempotencyRecord(id=f"r{number}", method="m", response=b"", caller=caller)
        database.apply(number + 1, write(row))
    retained = [(row.caller, row.version) for row in database.tables.all(AuditEntry)]
    assert retained[:2] == [("adam", 1), ("adam", 2)]
    assert ("eve", 33) in retained
    assert 20 <= len(retained) < 25
    assert retained[-1] == ("dora", 63)


# ------------------------------------------------------------------------------ compatibility


def test_unknown_fields_of_a_newer_release_are_ignored() -> None:
    row = msgspec.msgpack.decode(msgspec.msgpack.encode(node()))
    raw = msgspec.Raw(msgspec.msgpack.encode({**row, "invented_later": 1}))
    database = Database()
    database.apply(1, encode_command(1, [WireChange(kind="node", id="n1", data=raw)]))
    assert [without_stamps(row) for row in content(database)] == [node()]


def test_rows_are_listed_in_creation_order() -> None:
    database = Database()
    database.apply(1, write(task("t2"), service("s1"), task("t1")))
    database.apply(2, write(task("t2", slot=5)))
    revision = Revision(
        id="s1.1",
        service_id=ServiceId("s1"),
        number=1,
        spec=service("s1").spec,
        principal=CLUSTER_PRINCIPAL,
    )
    database.apply(3, write(revision, task("t0")))
    copy = copy_via_snapshot(database)
    for instance in (database, copy):
        assert [row.id for row in instance.tables.all(Task)] == ["t2", "t1", "t0"]
