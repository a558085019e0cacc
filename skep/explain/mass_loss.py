"""Describes the pacing of replacements after a mass loss; see `skep.domain.mass_loss`."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import SECOND_NS
from skep.domain.mass_loss import ALL_TASKS_WITHIN_NS
from skep.domain.rows.nodes import Node, NodeState
from skep.explain.text import join_names

_LIMIT = f"{ALL_TASKS_WITHIN_NS // (60 * SECOND_NS)} minutes"

PACED = "replacement is paced, because most nodes were lost at once"
PACED_ADVICE = (
    f"the task is kept if its node reconnects, and is otherwise replaced within {_LIMIT} if any "
    "node is available; to replace it now, drain its node"
)


def list_mass_loss_warnings(nodes: Iterable[Node]) -> list[str]:
    """Return a warning if any of the nodes is down, and the replacement of its tasks is paced."""
    names = sorted(n.name for n in nodes if n.paces_replacements and n.state is NodeState.DOWN)
    if not names:
        return []
    return [
        f"most nodes were lost at once, so replacements are paced: the tasks of "
        f"{join_names(names)} are replaced within {_LIMIT}, starting with services that have no "
        "task left. Check the managers' network. To replace a node's tasks now, run "
        f"'skep node update {names[0]} --availability drain'"
    ]
