"""Every way a task is replaced, and every outside event, crossed with every kind of storage."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim.cluster.database_stacks import Cell, Outcome
from tests.sim.cluster.databases import Kind, Role
from tests.sim.environment.world import World, simulate
from tests.sim.scenarios.outside import EVENTS, KINDS, State, cause_event
from tests.sim.scenarios.races import RACES
from tests.sim.scenarios.replacement_table import (
    ANY,
    DECISION,
    SAME,
    TABLE,
    list_deviations,
    simulate_row,
)
from tests.sim.scenarios.replacements import WAYS

STORAGE_PAGE = Path(__file__).parents[2] / "docs/concepts/data-safety.md"
# The kinds of storage that each column of the page's tables stands for.
COLUMNS = {
    "Local storage": (Kind.LOCAL, Kind.ANONYMOUS, Kind.IMAGE, Kind.BIND),
    "Local or anonymous volume": (Kind.LOCAL, Kind.ANONYMOUS, Kind.IMAGE),
    "Bind mount": (Kind.BIND,),
    "Shared storage": (Kind.SHARED, Kind.NETWORK),
    "No storage, `stop-first`": (Kind.NONE,),
}


DISK, ADMIN = Outcome.AFTER_MOUNT, Outcome.AFTER_RESUME
RUNNING, *WITHOUT_TASK = ANY_STATE = tuple(State)
# Columns are in the order of `KINDS`. None stands for a kind that the event does not apply to.
EVENT_TABLE = (
    ("no event", ANY_STATE, (SAME, SAME, SAME, SAME, ANY, ANY)),
    ("data exists before the first deploy", ANY_STATE, (SAME, None, None, SAME, ANY, ANY)),
    ("volume prune", [RUNNING], (SAME, SAME, SAME, SAME, ANY, ANY)),
    ("volume prune", WITHOUT_TASK, (DECISION, DECISION, DECISION, SAME, ANY, ANY)),
    ("boot without the disk", ANY_STATE, (DISK, DISK, DISK, DISK, ANY, ANY)),
    ("boot from a copy of the disk", ANY_STATE, (SAME, SAME, SAME, SAME, ANY, ANY)),
    ("moved data root", [RUNNING], (DECISION, DECISION, DECISION, SAME, ANY, ANY)),
    ("moved data root", WITHOUT_TASK, (SAME, SAME, SAME, SAME, ANY, ANY)),
    ("reverted managers", ANY_STATE[:2], (ADMIN, ADMIN, ADMIN, ADMIN, ADMIN, ADMIN)),
    ("reverted managers", ANY_STATE[2:], (ADMIN, ADMIN, ADMIN, ADMIN, ANY, ANY)),
)
EVENT_ROWS = {(event, state): row for event, states, row in EVENT_TABLE for state in states}


def assert_replaced_safely(cell: Cell) -> None:
    assert cell.violations == []
    assert cell.outcome is not None, "the task was not replaced"


@pytest.mark.parametrize("kind", Kind, ids=lambda kind: kind.name.lower())
@pytest.mark.parametrize("way", WAYS)
def test_replacement_keeps_single_writer_and_data(way: str, kind: Kind) -> None:
    cell = simulate_row(way)[kind]
    assert_replaced_safely(cell)
    assert cell.outcome is dict(zip(Kind, TABLE[way], strict=True))[kind]


@pytest.mark.parametrize("way", ["crash", "drain", "node removal"])
def test_group_stays_with_the_data_of_a_dependent(way: str) -> None:
    assert list_deviations(way, Role.DEPENDENT, (Kind.LOCAL,)) == []


@pytest.mark.parametrize("way", RACES)
def test_racing_replacement_keeps_single_writer_and_data(way: str) -> None:
    for cell in simulate_row(way).values():
        assert_replaced_safely(cell)


@pytest.mark.parametrize("state", State, ids=lambda state: state.name.lower())
@pytest.mark.parametrize("event", EVENTS)
def test_outside_event_keeps_single_writer_and_data(event: str, state: State) -> None:
    cells: dict[Kind, Cell] = {}

    async def scenario(world: World) -> None:
        cells.update(await cause_event(world, event, state))

    simulate(event, scenario, seed=0)
    for cell in cells.values():
        assert_replaced_safely(cell)
    for kind, expected in zip(KINDS, EVENT_ROWS[event, state], strict=True):
        outcome = cells[kind].outcome if kind in cells else None
        # A task with shared storage may also start on its previous node. After a revert, it waits
        # if that node has not removed its predecessor yet.
        may_wait = (event, state) == ("reverted managers", State.SLEEPING)
        anywhere = (ANY, SAME, ADMIN) if may_wait else (ANY, SAME)
        assert outcome in (anywhere if expected is ANY else (expected,)), kind


def read_table(heading: str) -> list[list[str]]:
    section = STORAGE_PAGE.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    lines = (line for line in section.splitlines() if line.startswith("| "))
    return [[text.strip() for text in line.strip("|").split("|")] for line in lines]


def expand_columns(headings: list[str], cells: list[str]) -> dict[Kind, Outcome]:
    return {
        kind: Outcome(cell)
        for heading, cell in zip(headings, cells, strict=True)
        for kind in COLUMNS[heading]
    }


def test_documented_table_matches_tested_table() -> None:
    heading, *rows = read_table("What happens when a task is replaced")
    documented = {
        way: expand_columns(heading[1:], cells) for ways, *cells in rows for way in ways.split(", ")
    }
    assert documented == {way: dict(zip(Kind, TABLE[way], strict=True)) for way in WAYS}


def test_documented_events_match_tested_events() -> None:
    heading, *rows = read_table("What happens after a change outside Skep")
    for (event, states, outcomes), row in zip(EVENT_TABLE, rows, strict=True):
        state_names = "any" if states == ANY_STATE else ", ".join(state.value for state in states)
        assert row[:2] == [event, state_names]
        tested = {kind: outcome for kind, outcome in zip(KINDS, outcomes, strict=True) if outcome}
        assert tested.items() <= expand_columns(heading[2:], row[2:]).items(), row
