"""Every way a task is replaced, crossed with every kind of storage, on a simulated cluster."""

from __future__ import annotations

import functools
from pathlib import Path

import pytest

from tests.sim.checkers.data import EMPTY_STORAGE, SECOND_WRITER
from tests.sim.cluster.database_stacks import Cell, Outcome
from tests.sim.cluster.databases import Kind
from tests.sim.environment.world import World, simulate
from tests.sim.scenarios.races import RACES
from tests.sim.scenarios.replacements import WAYS, replace_tasks

pytestmark = pytest.mark.sim

STORAGE_PAGE = Path(__file__).parents[2] / "docs" / "storage.md"
HEADING = "## What happens when a task is replaced\n"

SAME, ANY = Outcome.SAME_NODE, Outcome.ANY_NODE
NODE, FENCING, DECISION = Outcome.AFTER_RETURN, Outcome.AFTER_FENCING, Outcome.AFTER_DECISION

# Columns are in the order of `Kind`: local volume, anonymous volume, image VOLUME, bind mount,
# shared volume, bind mount on NFS, and no storage with stop-first.
TABLE = {
    "update": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "service restart": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "task restart": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "crash": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "rollback": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "stack rollback": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "automatic rollback": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "rename": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "drain": (NODE, NODE, NODE, NODE, ANY, ANY, ANY),
    "constraint change": (NODE, NODE, NODE, NODE, ANY, ANY, ANY),
    "scale down and up": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "scale up and down": (SAME, SAME, SAME, SAME, ANY, ANY, ANY),
    "node loss": (NODE, NODE, NODE, NODE, FENCING, FENCING, ANY),
    "node removal": (DECISION, DECISION, DECISION, DECISION, FENCING, FENCING, ANY),
    "cluster restore": (DECISION, DECISION, DECISION, DECISION, DECISION, DECISION, ANY),
}


@functools.cache
def simulate_row(way: str) -> dict[Kind, Cell]:
    cells: dict[Kind, Cell] = {}

    async def scenario(world: World) -> None:
        cells.update(await replace_tasks(world, way))

    simulate(way, scenario, seed=0)
    return cells


def assert_replaced_safely(cell: Cell) -> None:
    assert [text for text in cell.violations if text.startswith(SECOND_WRITER)] == []
    assert [text for text in cell.violations if text.startswith(EMPTY_STORAGE)] == []
    assert cell.outcome is not None, "the task was not replaced"


@pytest.mark.parametrize("kind", Kind, ids=lambda kind: kind.name.lower())
@pytest.mark.parametrize("way", WAYS)
def test_replacement_keeps_single_writer_and_data(way: str, kind: Kind) -> None:
    cell = simulate_row(way)[kind]
    assert_replaced_safely(cell)
    assert cell.outcome is dict(zip(Kind, TABLE[way], strict=True))[kind]


@pytest.mark.parametrize("way", RACES)
def test_racing_replacement_keeps_single_writer_and_data(way: str) -> None:
    for cell in simulate_row(way).values():
        assert_replaced_safely(cell)


def test_documented_table_matches_tested_table() -> None:
    section = STORAGE_PAGE.read_text().partition(HEADING)[2].partition("\n## ")[0]
    lines = (line for line in section.splitlines() if line.startswith("| "))
    heading, *rows = ([text.strip() for text in line.strip("|").split("|")] for line in lines)
    assert heading[1:] == [kind.value[0].upper() + kind.value[1:] for kind in Kind]
    assert rows == [[way, *(outcome.value for outcome in TABLE[way])] for way in WAYS]
