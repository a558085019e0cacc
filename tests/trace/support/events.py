"""Helpers shared by all trace tests."""

from __future__ import annotations

import textwrap

import pytest

from skep.domain.rows.updates import UpdateStatus
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.stage import Stage


@pytest.fixture
def stage() -> Stage:
    """Return a cluster with two empty nodes."""
    stage = Stage()
    stage.register("n1")
    stage.register("n2")
    return stage


def status_of(stage: Stage) -> UpdateStatus:
    """Return the update status of the service "web"."""
    status = stage.service().update
    assert status is not None
    return status


def running(stage: Stage) -> list[int]:
    """Return the sorted revisions of the running tasks."""
    return sorted(task.revision for task in stage.tasks() if is_running(task))


def assert_events(stage: Stage, expected: str) -> None:
    """Assert that the events since the last call match the expected trace."""
    assert stage.events() == textwrap.dedent(expected).strip("\n")
