"""The expected outcome of each way of replacing a task, for each kind of storage."""

from __future__ import annotations

import functools

from tests.sim.cluster.database_stacks import Cell, Outcome
from tests.sim.cluster.databases import Kind, Role
from tests.sim.environment.world import World, simulate
from tests.sim.scenarios.replacements import WAYS, replace_tasks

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
# These replace only the dependent, which therefore stays with its owner.
KEEP_THE_OWNER = (
    "update",
    "service restart",
    "rollback",
    "stack rollback",
    "automatic rollback",
    "rename",
)


@functools.cache
def simulate_row(
    way: str, role: Role = Role.ALONE, kinds: tuple[Kind, ...] = tuple(Kind)
) -> dict[Kind, Cell]:
    cells: dict[Kind, Cell] = {}

    async def scenario(world: World) -> None:
        cells.update(await replace_tasks(world, way, role, kinds))

    simulate(way, scenario, seed=0)
    return cells


def list_deviations(way: str, role: Role, kinds: tuple[Kind, ...] = tuple(Kind)) -> list[str]:
    """Describe the cells in which a member of a group does not behave as the table says."""
    deviations = []
    for kind, cell in simulate_row(way, role, kinds).items():
        expected = dict(zip(Kind, TABLE[way], strict=True))[kind]
        if role is Role.DEPENDENT and way in KEEP_THE_OWNER:
            expected = SAME
        if cell.violations or cell.outcome is not expected:
            deviations.append(f"{way}, {role.value}, {kind.value}: {cell}")
    return deviations


def run_group_table() -> int:
    """Run the whole table for owners and dependents, and return the number of failed cells."""
    roles = Role.DEPENDENT, Role.OWNER
    deviations = [text for way in WAYS for role in roles for text in list_deviations(way, role)]
    print(*deviations, f"storage table with groups: {len(deviations)} failed", sep="\n")
    return len(deviations)
