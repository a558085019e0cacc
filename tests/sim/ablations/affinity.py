"""Ablations of the safeguards of affinity rules."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from skep.domain.affinity import AffinityGraph, Link
from skep.domain.base import NodeId
from skep.domain.rows.objects import Task
from skep.manager.api.control import reads
from skep.manager.orchestration.scheduler.core.affinity import layout, rules
from skep.manager.orchestration.scheduler.core.affinity.binding import StackRules
from skep.manager.orchestration.scheduler.core.load import RunSlot
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.affinity import MISREPORTED, UNSATISFIED
from tests.support.affinity import MISPLACED


def _replace(owner: object, name: str, result: object, *words: str) -> Ablation:
    """Return an ablation in which a function always returns the same result."""
    return Ablation(
        lambda patch: patch.setattr(owner, name, lambda *_: result), "affinity", range(2), words
    )


def _bind_only_the_declaring_service(patch: pytest.MonkeyPatch) -> None:
    rival_links = AffinityGraph.rival_links

    def declared(graph: AffinityGraph, name: str) -> Iterator[Link]:
        return (link for link in rival_links(graph, name) if link.source == name)

    patch.setattr(AffinityGraph, "rival_links", declared)


def _ignore_stopping_tasks(patch: pytest.MonkeyPatch) -> None:
    list_blockers = rules.list_blockers

    def desired(
        stack: layout.Layout, link: Link, name: str, slot: RunSlot, node_id: NodeId
    ) -> Iterator[Task]:
        return (task for task in list_blockers(stack, link, name, slot, node_id) if task.is_wanted)

    patch.setattr(rules, "list_blockers", desired)


def _count_the_own_slot(patch: pytest.MonkeyPatch) -> None:
    list_blockers = rules.list_blockers
    patch.setattr(
        rules,
        "list_blockers",
        lambda stack, link, name, _, node_id: list_blockers(stack, link, name, (0, 0), node_id),
    )


AFFINITY = {
    "a task avoids the nodes of its rivals": _replace(rules, "find_conflict", None, MISPLACED),
    "a rule also binds the service that it names": Ablation(
        _bind_only_the_declaring_service, "affinity", range(2), (MISPLACED, UNSATISFIED)
    ),
    "a stopping task still keeps its rivals away": Ablation(
        _ignore_stopping_tasks, "affinity", range(2), (MISPLACED,)
    ),
    "a follower runs only with its target": _replace(rules, "plan_targets", (None, {}), MISPLACED),
    "a placement sees the earlier ones of its pass": _replace(
        StackRules, "record", None, MISPLACED
    ),
    "a task does not repel its own successor": Ablation(
        _count_the_own_slot, "affinity", range(2), (UNSATISFIED,)
    ),
    "no rule keeps a task from its data": _replace(rules, "is_tied_to_data", False, UNSATISFIED),
    "a rule that no longer holds is reported": _replace(
        reads, "list_broken_rules", (), MISREPORTED
    ),
    "a deploy's rules apply before it reaches their service": _replace(
        layout, "list_waiting", {}, UNSATISFIED, MISPLACED
    ),
}
