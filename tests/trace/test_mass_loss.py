"""Tests for detecting a mass loss, and for pacing the replacements."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.mass_loss import is_mass_loss
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Task
from skep.domain.spec.service import ServiceMode
from skep.explain.mass_loss import PACED, list_mass_loss_warnings
from skep.manager.controllers.notifications.core.conditions import State
from skep.manager.controllers.notifications.core.infrastructure import observe_nodes
from skep.manager.orchestration.dispatcher.core.nodes import set_state
from skep.manager.orchestration.orchestrator.core import pacing
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import lose_at_once, stage, start_on_four_nodes
from tests.trace.support.stage import Stage, spec
from tests.unit.manager.build import node

__all__ = ["stage"]

NOW_NS = 1000 * SECOND_NS
KINDS: dict[str, dict[str, Any]] = {
    "u": {},
    "d": {"state": NodeState.DOWN, "state_changed_at_ns": NOW_NS - 10 * SECOND_NS},
    "o": {"state": NodeState.DOWN, "state_changed_at_ns": NOW_NS - 100 * SECOND_NS},
    "x": {
        "state": NodeState.DOWN,
        "state_changed_at_ns": NOW_NS,
        "availability": Availability.DRAIN,
    },
    "m": {"runs_tasks": False},
    "s": {},
}
"""Up, recently down, down for long, drained and down, only a manager, and silent."""


@pytest.mark.parametrize(
    ("kinds", "is_mass"),
    [
        ("dddu", True),
        ("dssu", True),
        ("dddummm", True),
        ("ddduoooo", True),
        ("ddu", False),
        ("ddduuu", False),
        ("doou", False),
        ("dxxu", False),
    ],
)
def test_most_nodes_and_at_least_three(kinds: str, *, is_mass: bool) -> None:
    nodes = [replace(node(f"{kind}{n}"), **KINDS[kind]) for n, kind in enumerate(kinds)]
    silent = {row.id for row in nodes if row.id.startswith("s")}
    assert is_mass_loss(nodes, NOW_NS, silent) is is_mass


def bring_back(stage: Stage, name: str) -> None:
    stage.store.commit(lambda tx: set_state(tx, stage.node(name).id, NodeState.READY, ""))
    stage.register(name)
    stage.run()


def run_round(stage: Stage, after_s: float = 15.0) -> list[str]:
    """Run a round of the pacer, and return the names of the released tasks."""
    stage.advance(after_s)
    rows = pacing.plan_round(stage.store.tables, stage.store.wall_ns)
    stage.store.commit(lambda tx: pacing.release(tx, rows))
    stage.run()
    return [row.name for row in rows if isinstance(row, Task)]


def get_condition(stage: Stage) -> State:
    conditions = observe_nodes(stage.store.tables, (), stage.store.wall_ns)
    return next(condition.state for condition in conditions if condition.key == "mass-loss")


def count_tasks(stage: Stage) -> int:
    return len(stage.tasks())


def test_everything_is_replaced_within_three_minutes(stage: Stage) -> None:
    start_on_four_nodes(stage, spec(replicas=40))
    lose_at_once(stage, "n1", "n2", "n3")
    assert [p.text for p in service_view(stage.store.tables, stage.service()).problems] == [PACED]
    assert "n1, n2, n3" in list_mass_loss_warnings(stage.store.tables.all(Node))[0]
    assert get_condition(stage) is State.FAILING
    released = [len(run_round(stage, 15.0 if number else 3.0)) for number in range(12)]
    assert released == [0, 0, 0, 0, 4, 4, 4, 4, 4, 4, 3, 3]
    assert service_view(stage.store.tables, stage.service()).is_converged
    run_round(stage)
    assert not list_mass_loss_warnings(stage.store.tables.all(Node))
    assert get_condition(stage) is State.HEALTHY


def test_pacing_ends_when_most_nodes_have_returned(stage: Stage) -> None:
    start_on_four_nodes(stage, spec(replicas=8))
    lose_at_once(stage, "n1", "n2", "n3")
    stage.advance(15.0)
    bring_back(stage, "n1")
    bring_back(stage, "n2")
    run_round(stage, 3.0)
    assert count_tasks(stage) == 8, "the third node may be about to return too"
    run_round(stage)
    assert count_tasks(stage) == 10


def test_replacements_wait_while_nodes_are_returning(stage: Stage) -> None:
    start_on_four_nodes(stage, spec(replicas=8))
    lose_at_once(stage, "n1", "n2", "n3")
    stage.advance(60.0)
    bring_back(stage, "n1")
    assert run_round(stage, 3.0) == []


def test_first_node_to_return_does_not_get_everything(stage: Stage) -> None:
    start_on_four_nodes(stage, spec(replicas=8))
    lose_at_once(stage, "n1", "n2", "n3", "n4")
    assert run_round(stage, 600.0) == []
    bring_back(stage, "n1")
    assert run_round(stage, 1.0) == []
    assert len(run_round(stage)) == 6


def test_drain_replaces_the_tasks_of_a_lost_node_now(stage: Stage) -> None:
    start_on_four_nodes(stage, spec(replicas=8))
    lose_at_once(stage, "n1", "n2", "n3")
    stage.set_availability("n1", Availability.DRAIN)
    stage.run()
    assert service_view(stage.store.tables, stage.service()).running == 4


def test_jobs_are_paced(stage: Stage) -> None:
    start_on_four_nodes(stage, replace(spec(replicas=4), mode=ServiceMode.REPLICATED_JOB))
    lose_at_once(stage, "n1", "n2", "n3")
    assert count_tasks(stage) == 4
    assert len(run_round(stage, 63.0)) == 1
    assert count_tasks(stage) == 5


def test_fenced_tasks_do_not_wait(stage: Stage) -> None:
    web = spec(replicas=4)
    start_on_four_nodes(
        stage, replace(web, task=replace(web.task, stop_after_disconnect_ns=20 * SECOND_NS))
    )
    lose_at_once(stage, "n1", "n2", "n3")
    assert count_tasks(stage) == 7
