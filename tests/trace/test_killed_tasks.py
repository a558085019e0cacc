"""Traces of rollouts whose old tasks are killed at the end of their stop grace period."""

from __future__ import annotations

from typing import Any

import pytest

from skep.cli.views.convergence import kill_warnings
from skep.domain.base import SECOND_NS, replace
from skep.domain.members import MEMBER_DRAIN_NS, drain_timeout_ns
from skep.domain.messages.session import TaskReport
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.stage import Stage, spec


def update_and_kill(reason: TaskReason = TaskReason.KILLED, **changes: Any) -> Stage:
    stage = Stage()
    stage.register("n1")
    stage.create(spec(**changes))
    stage.run()
    old = stage.task("web.1")
    stage.update(spec(force_update=1, **changes))
    while stage.tasks()[0].is_wanted:
        stage.work()
        stage.settle()
    status = replace(
        old.status, state=TaskState.SHUTDOWN, exit_code=137, reason=reason, counter=100
    )
    assert old.node_id is not None
    stage.send(old.node_id, TaskReport(task_id=old.id, status=status))
    stage.run()
    stage.advance(60)
    return stage


def warnings(stage: Stage) -> list[str]:
    return kill_warnings([service_view(stage.store.tables, stage.service())])


def test_killed_task_is_reported_until_the_spec_changes_again() -> None:
    stage = update_and_kill()
    (line,) = warnings(stage)
    assert line.startswith("skep: warning: killed web.1 at the end of the stop grace period")
    stage.update(spec(force_update=1, replicas=2))
    assert not warnings(stage)


@pytest.mark.parametrize("policy", [{"stop_signal": "SIGKILL"}, {"stop_grace_ns": 0}])
def test_requested_kill_is_not_reported(policy: dict[str, Any]) -> None:
    assert not warnings(update_and_kill(**policy))


def test_task_that_dies_within_its_grace_period_is_not_reported() -> None:
    assert not warnings(update_and_kill(TaskReason.STOPPED))


def test_member_drains_briefly_unless_it_sets_a_timeout() -> None:
    minute_ns = 60 * SECOND_NS
    assert drain_timeout_ns(spec(stop_grace_ns=minute_ns)) == minute_ns
    assert drain_timeout_ns(spec(stop_grace_ns=minute_ns, has_members=True)) == MEMBER_DRAIN_NS
    assert drain_timeout_ns(spec(drain_timeout_ns=minute_ns, has_members=True)) == minute_ns
