"""Traces of tasks that are stopped while they have busy connections."""

from __future__ import annotations

import pytest

from skep.cli.views.busy_stops import BusyStopWarnings
from skep.domain.base import replace
from skep.domain.messages.session import TaskReport
from skep.domain.rows.states import TaskState
from skep.manager.orchestration.dispatcher.core.statuses import BUSY_CONNECTIONS_LIMIT
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.stage import Stage, spec


def start(replicas: int) -> Stage:
    stage = Stage()
    stage.register("n1")
    stage.create(spec(replicas=replicas))
    stage.run()
    return stage


def scale_down(stage: Stage, replicas: int, connections: int) -> list[str]:
    """Return the warnings of a command that waits while the surplus tasks report, twice each."""
    warnings = BusyStopWarnings()
    stage.update(spec(replicas=replicas))
    stage.settle()
    warnings.observe([service_view(stage.store.tables, stage.service())])
    for task in [task for task in stage.tasks() if not task.is_wanted]:
        assert task.node_id is not None
        for counter in (100, 101):
            status = replace(
                task.status, state=TaskState.SHUTDOWN, busy_connections=connections, counter=counter
            )
            stage.send(task.node_id, TaskReport(task_id=task.id, status=status))
    stage.run()
    warnings.observe([service_view(stage.store.tables, stage.service())])
    return [*warnings.take(), *warnings.take()]


def test_each_command_reports_its_own_stops_once() -> None:
    stage = start(replicas=6)
    (line,) = scale_down(stage, 1, connections=2)
    assert " and 2 more while 10 connections were still busy" in line
    assert scale_down(stage, 1, connections=2) == []
    (line,) = scale_down(stage, 0, connections=1)
    assert line.startswith("stopped web.1 while 1 connection was still busy")


@pytest.mark.parametrize("connections", [0, -5])
def test_stop_without_connections_is_not_reported(connections: int) -> None:
    assert scale_down(start(replicas=1), 0, connections) == []


def test_count_from_a_worker_is_limited() -> None:
    (line,) = scale_down(start(replicas=1), 0, connections=2**62)
    assert f"while {BUSY_CONNECTIONS_LIMIT} connections" in line
