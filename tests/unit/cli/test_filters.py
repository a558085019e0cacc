"""Tests for `--filter` on list commands."""

from __future__ import annotations

import re

import pytest

from tests.support.inprocess.shell import STACK, Shell

pytestmark = pytest.mark.slow


@pytest.fixture
def lists(shell: Shell) -> Shell:
    assert shell.skep(f"stack deploy -c {shell.file(STACK)} shop") == 0
    for name, labels in (("api", "-l team=shop -l tier=1"), ("apis", "-l team=pay")):
        assert shell.skep(f"service create --name {name} {labels} -- serve") == 0
    return shell


def names(lists: Shell, line: str) -> list[object]:
    return [row["name"] for row in lists.rows(line)]


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ("", "api apis shop_clock shop_web"),
        ("--filter name=api", "api apis"),
        ("-f name=apis -f name=shop_w", "apis shop_web"),
        ("-f name=web", ""),
        ("-f label=team", "api apis"),
        ("-f label=team=shop", "api"),
        ("-f label=team -f label=tier=1", "api"),
        ("-f label=team=pay -f label=tier=1", ""),
        ("-f name=apis -f label=team=shop", ""),
    ],
)
def test_service_filters(lists: Shell, filters: str, expected: str) -> None:
    assert names(lists, f"service ls {filters}") == expected.split()


def test_filter_stack_services_and_filter_by_id(lists: Shell) -> None:
    assert names(lists, "stack services shop -f name=shop_w") == ["shop_web"]
    (row,) = lists.rows("service ls -f name=shop_web")
    assert names(lists, f"service ls -f id={row['id']}") == ["shop_web"]


def test_node_filters(lists: Shell) -> None:
    rows = lists.rows("node ls")
    for role in ("manager", "worker"):
        expected = [row["name"] for row in rows if row["role"] == role]
        assert names(lists, f"node ls -f role={role}") == expected
    assert names(lists, f"node ls -f name={rows[0]['name']}") == [rows[0]["name"]]


def test_task_filters(lists: Shell) -> None:
    rows = lists.rows("stack ps shop")
    nodes = {str(row["node"]) for row in rows}
    assert len(nodes) > 1
    for node in nodes:
        filtered = lists.rows(f"stack ps shop -f node={node}")
        assert filtered == [row for row in rows if row["node"] == node]
        assert lists.rows(f"node ps {node} -f name=shop_web") == [
            row for row in filtered if str(row["name"]).startswith("shop_web")
        ]
    assert names(lists, "service ps shop_web -f name=shop_web.2") == ["shop_web.2"]
    assert names(lists, f"service ps shop_clock -f id={rows[0]['id']}") == [
        row["name"] for row in rows[:1] if row["name"] == "shop_clock.1"
    ]


def test_filter_tasks_by_desired_state(lists: Shell) -> None:
    assert lists.skep("service update api --env-add A=1") == 0
    all_tasks = lists.rows("service ps api")
    running = lists.rows("service ps api -f desired-state=running")
    shut_down = lists.rows("service ps api -f desired-state=shutdown")
    assert len(all_tasks) == len(running) + len(shut_down)
    assert len(running) == 1
    assert shut_down
    line = "service ps api -f desired-state=running -f desired-state=shutdown"
    assert lists.rows(line) == all_tasks


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("service ls -f web", 2, "invalid filter 'web': must be one of name=, id=, label="),
        ("service ps web -f label=x", 2, "must be one of name=, id=, node=, desired-state="),
        ("stack ps shop -f desired-state=up", 2, "'up': must be one of ready, running, shutdown"),
        ("node ps w1 -f colour=red", 2, "must be one of name="),
        ("service ps api -f node=nope", 1, "node 'nope' not found"),
    ],
)
def test_invalid_filters(lists: Shell, line: str, code: int, message: str) -> None:
    assert lists.skep(line) == code
    assert re.fullmatch(r"skep: error: [^\n]+\n", lists.err)
    assert message in lists.err
