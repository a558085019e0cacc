"""Any one of three servers can fail: the site stays up, and no acknowledged commit is lost."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.drill import drill as drills
from tests.drill.drill import Drill, Fault, create_drill, cut_power, isolate, log
from tests.support.docs import PAGE_PATHS

pytestmark = pytest.mark.timeout(3600)


@pytest.fixture(scope="module")
def drill(directory: Path) -> Iterator[Drill]:
    with create_drill(directory) as drill:
        yield drill


def test_guide_has_the_settings_of_the_drill() -> None:
    lines = "".join(f"{key}: {value}\n" for key, value in drills.WRITER_SETTINGS.items())
    assert textwrap.indent(lines, " " * 8) in PAGE_PATHS["dns.md"].read_text()


@pytest.mark.parametrize("fault", [cut_power, isolate])
def test_each_node_can_be_lost(drill: Drill, fault: Fault) -> None:
    roles = {role for node in drill.nodes for role in drill.lose(node, fault).roles}
    assert roles == {drills.LEADER, drills.ADDRESS, drills.WRITER, drills.PRIMARY}
    log(
        ", ".join(
            f"{database.name}: {len(database.list_acknowledged())} commits"
            for database in drill.databases
        )
    )


def test_all_nodes_can_lose_power_at_once(drill: Drill) -> None:
    """No replica survives in memory, so each commit must have reached a disk."""
    drill.black_out()


def test_lost_commits_are_detected(drill: Drill) -> None:
    sqlite = drill.databases[0]
    number = min(sqlite.list_acknowledged())
    statement = f"DELETE FROM numbers WHERE n = {number}"
    script = f"import sqlite3; sqlite3.connect('/data/db', autocommit=True).execute('{statement}')"
    drill.operator.skep("exec", "shop_notes", "python3", "-c", script)
    assert sqlite.find_lost() == {number}
