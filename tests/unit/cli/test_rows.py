"""Tests for converting objects to rows and rendering rows as tables."""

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
    ("seconds", "expected"),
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
def test_ages(seconds: float, expected: str) -> None:
    assert text.age(seconds) == expected


def task(slot: int, created_at_ns: int, **status: object) -> Task:
    return Task(
        id=TaskId(f"{slot}-{created_at_ns}"),
        service_id=ServiceId("s"),
        service_name="web",
        revision=1,
        slot=slot,
        created_at_ns=created_at_ns,
        node_id=NodeId("n1"),
        status=TaskStatus(**status),  # type: ignore[arg-type]
    )


def task_rows(task_list: list[Task], *nodes: Node) -> list[dict[str, Any]]:
    sorted_tasks = tasks.sort_tasks(task_list)
    return fields.rows(sorted_tasks, tasks.fields(sorted_tasks, nodes))


def test_latest_task_of_each_slot_comes_first() -> None:
    node = Node(
        id=NodeId("n1"),
        name="w1",
        role=NodeRole.WORKER,
        description=NodeDescription(hostname="w1"),
    )
    result = task_rows([task(2, 5), task(1, 1), task(1, 3), task(1, 2)], node)
    assert [(row["id"], row["is_current"]) for row in result] == [
        ("1-3", True), ("1-2", False), ("1-1", False), ("2-5", True),
    ]  # fmt: skip
    assert {row["node"] for row in result} == {"w1"}


def test_desired_task_comes_before_later_failed_attempts() -> None:
    shutdown = DesiredState.SHUTDOWN
    task_list = [
        replace(task(1, 1), desired_state=shutdown),
        task(1, 2),
        replace(task(1, 3), desired_state=shutdown),
        replace(task(1, 4), desired_state=shutdown),
    ]
    result = task_rows(task_list)
    assert [(row["id"], row["is_current"]) for row in result] == [
        ("1-2", True), ("1-4", False), ("1-3", False), ("1-1", False),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("status", "expected"),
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
def test_states(status: dict[str, object], expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 100.0)
    assert tasks.state_text(task(1, 0, **status)) == expected


def test_ports() -> None:
    ports = (
        Port(published=8080, target=80),
        Port(target=81),
        Port(published=53, target=53, mode=PortMode.HOST),
    )
    assert ports_text(ports) == "*:8080->80/tcp, *:?->81/tcp, *:53->53/tcp (host)"


def test_json_objects_include_default_values() -> None:
    value = to_json_value(ServiceSpec(name="a", task=TaskSpec(run=RunSpec(command=("x",)))))
    assert value["replicas"] == 1
    assert value["task"]["restart"]["condition"] == "any"
    assert value["task"]["run"]["command"] == ["x"]


def test_key_value_pairs_become_json_maps() -> None:
    run = RunSpec(command=("a", "b"), env=(("A", "1"), ("B", "")))
    value = to_json_value(ServiceSpec(name="a", labels=(("x", "y"),), task=TaskSpec(run=run)))
    assert value["labels"] == {"x": "y"}
    assert value["task"]["run"]["env"] == {"A": "1", "B": ""}
    assert value["task"]["run"]["command"] == ["a", "b"]
    node = Node(
        id=NodeId("n"),
        name="w1",
        role=NodeRole.WORKER,
        description=NodeDescription(hostname="w1", attributes=(("cpu", "not limited"),)),
    )
    assert to_json_value(node)["description"]["attributes"] == {"cpu": "not limited"}
    assert to_json_value(node)["labels"] == {}


def test_empty_table_has_only_a_header() -> None:
    assert output.table(["A", "B"], []) == "A   B"
    assert output.table(["A", "B"], [["xyz", ""]]) == "A     B\nxyz"


def test_errors_are_truncated_by_display_width() -> None:
    task_list = [task(1, 0, error="誤" * 50)]
    getters = {field.title: field.value for field in tasks.fields(task_list, (), no_trunc=False)}
    assert text.width(getters["ERROR"](task_list[0])) <= tasks.ERROR_WIDTH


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
    # The terminal is narrower than the required columns.
    assert table.fit_to_terminal(rows, 10, {})[1][2] == "why why why…"


def test_states_are_colored_on_a_terminal() -> None:
    rows = [["NAME", "STATUS"], ["a", "Failed"], ["b", "Ready"], ["c", ""]]
    fitted = table.fit_to_terminal(rows, 80, {1: ["bad", "good", ""]})
    assert fitted[1] == ["a", "\x1b[31mFailed\x1b[0m"]
    assert fitted[2] == ["b", "\x1b[32mReady \x1b[0m"]
    plain = output.table(rows[0], rows[1:])
    stripped = re.sub("\x1b\\[[0-9]+m", "", output.table(fitted[0], fitted[1:]))
    assert [line.rstrip() for line in stripped.splitlines()] == plain.splitlines()
