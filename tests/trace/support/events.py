"""Helpers shared by all trace tests."""

from __future__ import annotations

import textwrap
from functools import partial
from typing import Any

import pytest

from skep.domain.rows.nodes import NodeState
from skep.domain.rows.updates import UpdateStatus
from skep.manager.orchestration.dispatcher.core.nodes import set_state
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.stage import Stage


def stage_with_nodes(count: int) -> Stage:
    """Return a cluster with the empty nodes n1, n2, and so on."""
    stage = Stage()
    for number in range(1, count + 1):
        stage.register(f"n{number}")
    return stage


@pytest.fixture
def stage() -> Stage:
    """Return a cluster with two empty nodes."""
    return stage_with_nodes(2)


def status_of(stage: Stage, name: str = "web") -> UpdateStatus:
    """Return the update status of a service."""
    status = stage.service(name).update
    assert status is not None
    return status


def running(stage: Stage) -> list[int]:
    """Return the sorted revisions of the running tasks."""
    return sorted(task.revision for task in stage.tasks() if is_running(task))


def assert_events(stage: Stage, expected: str) -> None:
    """Assert that the events since the last call match the expected trace."""
    assert stage.events() == textwrap.dedent(expected).strip("\n")


def run_for(stage: Stage, seconds: int) -> int:
    """Run the cluster for `seconds`, and return the minimum number of running replicas."""
    minimum = len(running(stage))
    for _ in range(seconds):
        stage.settle()
        while stage.work():
            stage.settle()
            minimum = min(minimum, len(running(stage)))
        stage.advance(1.0)
    return minimum


def start_on_four_nodes(stage: Stage, *specs: Any) -> None:
    for name in ("n1", "n2", "n3", "n4"):
        stage.register(name)
    for service_spec in specs:
        stage.create(service_spec)
        stage.run()


def lose_at_once(stage: Stage, *names: str) -> None:
    for node_id in (stage.node(name).id for name in names):
        stage.store.commit(
            partial(set_state, node_id=node_id, state=NodeState.DOWN, reason="", is_mass_loss=True)
        )
    stage.run()
