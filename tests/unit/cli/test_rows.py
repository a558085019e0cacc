"""Objects as rows, and rows as text."""

from __future__ import annotations

import re
from typing import Any

import pytest

from skep.cli.terminal import output
from skep.cli.views import table
from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Port, PortMode, RunSpec, ServiceSpec, TaskSpec
from skep.explain import text
from skep.listing import fields, tasks
from skep.listing.objects import to_json_value
from skep.listing.services import ports_text


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (-1, "0 seconds"),
        (1.9, "1 second"),
        (59, "59 seconds"),
        (60, "1 minute"),
        (3599, "59 minutes"),
        (3600, "1 hour"),
        (90000, "25 hours"),
        (200000, "2 days"),
    ],
)
def test_ages(seconds: float, words: str) -> None:
    assert text.age(seconds) == words


def task(slot: int, born: int, **status: object) -> Task:
    return Task(
        id=TaskId(f"{slot}-{born}"),
        service_id=ServiceId("s"),
        service_name="web",
        revision=1,
        slot=slot,
        created_at_ns=born,
        node_id=NodeId("n1"),
        status=TaskStatus(**status),  # type: ignore[arg-type]
    )


def rows(of: list[Task], *nodes: Node) -> list[dict[str, Any]]:
    found = tasks.sort_tasks(of)
    return fields.rows(found, tasks.fields(found, nodes))


def test_the_newest_of_each_slot_comes_first() -> None:
    node = Node(
        id=NodeId("n1"),
        name="w1",
        role=NodeRole.WORKER,
        description=NodeDescription(hostname="w1"),
    )
    found = rows([task(2, 5), task(1, 1), task(1, 3), task(1, 2)], node)
    assert [(row["id"], row["is_current"]) for row in found] == [
        ("1-3", True), ("1-2", False), ("1-1", False), ("2-5", True),
    ]  # fmt: skip
    assert {row["node"] for row in found} == {"w1"}


def test_what_is_wanted_comes_before_what_was_tried_after_it() -> None:
    shutdown = DesiredState.SHUTDOWN
    of = [
        replace(task(1, 1), desired_state=shutdown),
        task(1, 2),
        replace(task(1, 3), desired_state=shutdown),
        replace(task(1, 4), desired_state=shutdown),
    ]
    found = rows(of)
    assert [(row["id"], row["is_current"]) for row in found] == [
        ("1-2", True), ("1-4", False), ("1-3", False), ("1-1", False),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("status", "words"),
    [
        ({"state": TaskState.RUNNING, "since_ns": 95 * 10**9}, "Running 5 seconds ago"),
        (
            {"state": TaskState.RUNNING, "since_ns": 95 * 10**9, "is_healthy": False},
            "Running (unhealthy) 5 seconds ago",
        ),
        (
            {"state": TaskState.FAILED, "since_ns": 40 * 10**9, "exit_code": 1},
            "Failed 1 minute ago",
        ),
        ({"state": TaskState.NEW}, "New"),
    ],
)
def test_states(status: dict[str, object], words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 100.0)
    assert tasks.state_text(task(1, 0, **status)) == words


def test_ports() -> None:
    shown = (
        Port(published=8080, target=80),
        Port(target=81),
        Port(published=53, target=53, mode=PortMode.HOST),
    )
    assert ports_text(shown) == "*:8080->80/tcp, *:?->81/tcp, *:53->53/tcp (host)"


def test_whole_objects_show_their_defaults_too() -> None:
    found = to_json_value(ServiceSpec(name="a", task=TaskSpec(run=RunSpec(command=("x",)))))
    assert found["replicas"] == 1
    assert found["task"]["restart"]["condition"] == "any"
    assert found["task"]["run"]["command"] == ["x"]


def test_named_strings_are_maps() -> None:
    run = RunSpec(command=("a", "b"), env=(("A", "1"), ("B", "")))
    found = to_json_value(ServiceSpec(name="a", labels=(("x", "y"),), task=TaskSpec(run=run)))
    assert found["labels"] == {"x": "y"}
    assert found["task"]["run"]["env"] == {"A": "1", "B": ""}
    assert found["task"]["run"]["command"] == ["a", "b"]
    node = Node(
        id=NodeId("n"),
        name="w1",
        role=NodeRole.WORKER,
        description=NodeDescription(hostname="w1", attributes=(("cpu", "not limited"),)),
    )
    assert to_json_value(node)["description"]["notes"] == {"cpu": "not limited"}
    assert to_json_value(node)["labels"] == {}


def test_a_table_without_rows_is_its_head() -> None:
    assert output.table(["A", "B"], []) == "A   B"
    assert output.table(["A", "B"], [["xyz", ""]]) == "A     B\nxyz"


def test_errors_are_shortened_by_the_columns_that_they_take() -> None:
    of = [task(1, 0, error="誤" * 50)]
    shown = {field.title: field.value for field in tasks.fields(of, (), no_trunc=False)}
    assert text.width(shown["ERROR"](of[0])) <= tasks.ERROR_WIDTH


def test_a_table_fits_the_terminal() -> None:
    rows = [
        ["ID", "NAME", "IMAGE", "PORTS", "STATUS"],
        ["1" * 12, "a" * 20, "i" * 9, "", "why " * 40],
    ]
    titles, cells = table.fit_to_terminal(rows, 80, {})
    assert titles == ["NAME", "IMAGE", "STATUS"]
    assert len(output.table(titles, [cells]).splitlines()[1]) == 80
    assert (cells[:2], cells[2][-1]) == (rows[1][1:3], "…")
    assert table.fit_to_terminal(rows, 0, {}) == table.fit_to_terminal(rows, 300, {}) == rows
    # Narrower than what must be there.
    assert table.fit_to_terminal(rows, 10, {})[1][2] == "why why why…"


def test_states_have_colours_on_a_terminal() -> None:
    rows = [["NAME", "STATUS"], ["a", "Failed"], ["b", "Ready"], ["c", ""]]
    found = table.fit_to_terminal(rows, 80, {1: ["bad", "good", ""]})
    assert found[1] == ["a", "\x1b[31mFailed\x1b[0m"]
    assert found[2] == ["b", "\x1b[32mReady \x1b[0m"]
    plain = output.table(rows[0], rows[1:])
    coloured = re.sub("\x1b\\[[0-9]+m", "", output.table(found[0], found[1:]))
    assert [line.rstrip() for line in coloured.splitlines()] == plain.splitlines()
