"""Traces of operations that lock a volume and keep its services stopped."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId
from skep.domain.messages.control import RemoveRequest
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import DisruptionBudget, FailureAction, UpdatePolicy
from skep.errors import CallError
from skep.explain.state import is_failing, status_line
from skep.manager.api.control.core.lifecycle import start_stack, stop_stack
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.resources.core.volumes import remove_volume
from tests.trace.support.events import stage
from tests.trace.support.members import members, node_of, run_for, serving
from tests.trace.support.stacks import (
    START_FIRST,
    UNPULLABLE,
    db,
    deploy,
    request,
    run,
    service,
    stack_update,
    version_of,
)
from tests.trace.support.stage import Stage
from tests.trace.support.storage import ORDER, finish, hold

__all__ = ["stage"]


def remaining(stage: Stage) -> set[str]:
    return {task.name for task in holds.running_tasks(stage.store.tables, "op")}


def test_services_stop_and_start_in_dependency_order(stage: Stage) -> None:
    deploy(stage, db(1), service("web"), service("other"), dependencies=ORDER)
    hold(stage, with_dependents=True)
    run(stage, 4, stalled=["web"])
    assert (set(serving(stage, "db", "web")), remaining(stage)) == ({"db.1"}, {"db.1", "web.1"})
    stage.lead()
    run(stage, 4)
    assert (set(serving(stage, "db", "web", "other")), remaining(stage)) == ({"other.1"}, set())
    view = service_view(stage.store.tables, stage.service("db"))
    assert status_line(view) == ("busy", "On hold: volume data is being restored")
    assert not is_failing(view)
    finish(stage)
    run(stage, 4, stalled=["db"])
    assert not serving(stage, "web")
    run(stage, 4)
    assert [(t.revision, t.attempt) for t in serving(stage, "db", "web").values()] == [(1, 0)] * 2
    assert not stage.service("web").holds


def test_a_deploy_waits_for_a_long_hold_and_then_succeeds(stage: Stage) -> None:
    deploy(stage, db(1), service("web"), dependencies=ORDER)
    hold(stage)
    deploy(stage, db(2, replicas=2, update=START_FIRST), service("web", 2), dependencies=ORDER)
    stage.create(db(1, "intruder"))
    stage.advance(3600)
    run(stage, 4)
    assert not remaining(stage)
    assert not serving(stage, "db", "intruder")
    finish(stage)
    run(stage, 60)
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert [version_of(stage, task) for task in serving(stage, "db", "web").values()] == [2] * 3
    assert serving(stage, "intruder")


def test_a_hold_and_a_stop_are_independent(stage: Stage) -> None:
    deploy(stage, db(1))
    hold(stage)
    for operation in (stop_stack, start_stack, stop_stack):
        request(stage, operation)
        run(stage, 4)
        assert not serving(stage)
    finish(stage)
    run(stage, 4)
    assert not serving(stage)
    assert not stage.service("db").holds


def test_a_paused_update_is_not_rolled_out_by_a_hold(stage: Stage) -> None:
    policy = UpdatePolicy(failure_action=FailureAction.PAUSE)
    stage.create(db(1, update=policy))
    run(stage, 4)
    stage.update(db(UNPULLABLE, update=policy))
    with pytest.raises(CallError, match="is being updated"):
        hold(stage)
    run(stage)
    hold(stage)
    run(stage, 4)
    finish(stage)
    run(stage, 4)
    assert version_of(stage, serving(stage)["db.1"]) == 1


def test_only_the_slots_of_one_copy_stop(stage: Stage) -> None:
    deploy(stage, db(1, replicas=2))
    node = node_of(stage, "db.1")
    hold(stage, node_id=NodeId(node))
    stage.fail("db.2")
    run(stage)
    assert set(serving(stage)) == {"db.2"}
    finish(stage)
    run(stage, 4)
    assert serving(stage)["db.1"].node_id == node


def test_a_selective_release_keeps_other_users_off_the_volume(stage: Stage) -> None:
    deploy(stage, db(1), db(1, "peer"))
    hold(stage)
    run(stage, 4)
    stage.store.commit(lambda tx: holds.release(tx, "op", service_ids=[stage.service("db").id]))
    run(stage, 4)
    assert (set(serving(stage, "db", "peer")), remaining(stage)) == ({"db.1"}, set())


def test_holds_stay_within_the_disruption_budget(stage: Stage) -> None:
    stage.register("n3")
    stage.create(members(replicas=3, disruption_budget=DisruptionBudget(max_unavailable=1)))
    run_for(stage, 2)
    hold(stage, "db-1")
    hold(stage, "db-2", "second")
    assert run_for(stage, 3) == 2
    with pytest.raises(CallError, match="disruption budget"):
        hold(stage, "db-3", "third")
    finish(stage)
    assert run_for(stage, 3) == 2
    assert set(serving(stage)) == {"db.1", "db.3"}


def test_the_lock_excludes_other_operations_and_removal(stage: Stage) -> None:
    deploy(stage, db(1))
    hold(stage)
    stage.remove_stack()
    run(stage, 4)
    with pytest.raises(CallError, match="no longer has the lock"):
        hold(stage, operation="second")
    with pytest.raises(CallError, match="is being restored"):
        stage.store.commit(lambda tx: remove_volume(tx, RemoveRequest(request_id="", ref="data")))
