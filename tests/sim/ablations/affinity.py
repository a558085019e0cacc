"""Ablations of the safeguards of affinity rules."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from skep.domain.affinity import AffinityGraph, Link
from skep.domain.base import NodeId
from skep.domain.rows.objects import Task
from skep.manager.orchestration.orchestrator.core.affinity import AffinityMoves, AffinityWatch
from skep.manager.orchestration.scheduler.core.affinity import layout, ranking, rules
from skep.manager.orchestration.scheduler.core.affinity.binding import StackRules
from skep.manager.orchestration.scheduler.core.load import RunSlot
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.affinity import DISTURBED, UNSATISFIED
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


def _leave_with_a_stopped_target(patch: pytest.MonkeyPatch) -> None:
    def find_absent(stack: layout.Layout, name: str, _: RunSlot, node_id: NodeId) -> Link | None:
        links = stack.graph.target_links(name)
        return next((at for at in links if not rules.is_hosted(stack, at.target, node_id)), None)

    patch.setattr(rules, "find_departed", find_absent)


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
    "a follower moves with its target": _replace(rules, "find_departed", None, UNSATISFIED),
    "a follower stays while its target is stopped": Ablation(
        _leave_with_a_stopped_target, "affinity", range(2), (DISTURBED, UNSATISFIED)
    ),
    "a service is reconciled when its target or rival changes": _replace(
        AffinityWatch, "list_affected", (), UNSATISFIED
    ),
    "a target moves to a follower that cannot": _replace(
        AffinityMoves, "_is_requested", False, UNSATISFIED
    ),
    "a rival vacates a node for an unschedulable task": _replace(
        ranking, "find_node_to_vacate", None, UNSATISFIED
    ),
    "one rival stops first if both are on every node": _replace(
        AffinityMoves, "must_stop_first", False, UNSATISFIED
    ),
    "a deploy's rules apply before it reaches their service": _replace(
        layout, "list_waiting", {}, UNSATISFIED, MISPLACED
    ),
}
