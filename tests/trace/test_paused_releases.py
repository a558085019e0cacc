"""Requests that find an update or a rollback paused."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import UpdateServiceRequest
from skep.domain.messages.planning import PlannedChange
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import FailureAction, RestartPolicy, UpdateOrder, UpdatePolicy
from skep.manager.api.control.core.lifecycle import stop_stack
from skep.manager.api.control.core.services import update_service
from tests.trace.support.events import stage, status_of
from tests.trace.support.stacks import (
    CRASHING,
    after,
    commands,
    deploy,
    request,
    roll_back,
    run,
    service,
    shop,
    stack_update,
)
from tests.trace.support.stage import Stage
from tests.trace.support.users import call

__all__ = ["stage"]

PAUSING = UpdatePolicy(failure_action=FailureAction.PAUSE, order=UpdateOrder.STOP_FIRST)
PATIENT = RestartPolicy(max_attempts=9)

with_small_edit = pytest.mark.parametrize(
    "edit", [{"replicas": 2}, {"restart": PATIENT}], ids=["count", "restart"]
)


def get_stuck_in_rollback(stage: Stage, name: str) -> None:
    stack = stage.stack()
    stage.deploy(stack.spec, rollback=True, keep_on_failure=True, undo_from=stack.revision)
    run(stage, 400, stalled=(name,))
    assert stack_update(stage).state.is_paused


@pytest.mark.parametrize("is_waiting", [False, True])
@with_small_edit
def test_deploy_retries_a_paused_update_even_if_it_replaces_no_task(
    stage: Stage, edit: dict[str, Any], is_waiting: bool
) -> None:
    needs = (after("web", "api", Condition.HEALTHY),)
    pausing = UpdatePolicy(failure_action=FailureAction.PAUSE)
    deploy(stage, service("api"), service("web", update=pausing), dependencies=needs)
    stage.deploy(shop(service("api"), service("web", 2, update=pausing), dependencies=needs))
    run(stage, 400, stalled=("web",))
    assert stack_update(stage).state.is_paused
    fixed = service("api", 1 + is_waiting), service("web", 2, update=pausing, **edit)
    deploy(stage, *fixed, dependencies=needs)
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert set(commands(stage, "web")) == {"2"}


@with_small_edit
def test_rollback_retries_a_paused_update(stage: Stage, edit: dict[str, Any]) -> None:
    deploy(stage, service("web"))
    deploy(stage, service("web", **edit))
    deploy(stage, service("web", 2, **edit))
    get_stuck_in_rollback(stage, "web")
    roll_back(stage)
    assert commands(stage, "web") == {"1"}
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_docker_deploy_of_a_restart_policy_retries_a_paused_update(stage: Stage) -> None:
    def send(**edit: Any) -> None:
        spec = service("web", 2, update=PAUSING, **edit)
        request = UpdateServiceRequest(request_id="r", ref="web", spec=spec, stack="shop")
        call(stage, update_service, request)

    stage.create(service("web", update=PAUSING), "shop")
    run(stage, 60)
    send()
    run(stage, 400, stalled=("web",))
    send(restart=PATIENT)
    run(stage)
    assert commands(stage, "web") == {"2"}


def test_docker_scale_does_not_retry_a_paused_update(stage: Stage) -> None:
    deploy(stage, service("web", replicas=3, update=PAUSING))
    stage.update(service("web", CRASHING, replicas=3, update=PAUSING))
    run(stage)
    scaled = replace(stage.service().spec, replicas=4)
    request = UpdateServiceRequest(request_id="r", ref="web", spec=scaled, stack="shop")
    call(stage, update_service, request)
    assert status_of(stage, "web").state is UpdateState.PAUSED


def test_plan_does_not_promise_to_keep_the_tasks_that_a_retry_replaces(stage: Stage) -> None:
    deploy(stage, service("web", replicas=4, update=PAUSING))
    deploy(stage, service("web", CRASHING, replicas=4, update=PAUSING))
    smaller = service("web", CRASHING, replicas=1, update=PAUSING)
    (planned,) = stage.plan(shop(smaller)).services
    assert planned.change is PlannedChange.REPLACE


def test_plan_announces_no_interruption_if_a_retry_has_no_task_to_replace(stage: Stage) -> None:
    fixed = service("web", 2, update=PAUSING)
    deploy(stage, service("web", update=PAUSING))
    stage.deploy(shop(fixed))
    stage.run()
    stage.fail("web.1")
    run(stage)
    assert stack_update(stage).state.is_paused
    task, (planned,) = stage.task("web.1"), stage.plan(shop(fixed)).services
    deploy(stage, fixed)
    assert stage.task("web.1").id == task.id
    assert (planned.change, planned.is_interrupted) == (PlannedChange.ADJUST, False)


def test_rollback_is_not_paused_once_its_only_service_was_replaced_by_hand(stage: Stage) -> None:
    deploy(stage, service("web"), service("worker"))
    deploy(stage, service("web"), prune=True)
    get_stuck_in_rollback(stage, "worker")
    stage.remove("worker")
    run(stage)
    stage.create(service("worker", 3), "shop")
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_rollback_stays_paused_if_a_service_that_it_has_finished_changes(stage: Stage) -> None:
    deploy(stage, service("web"), service("worker"))
    deploy(stage, service("web", 2), prune=True)
    get_stuck_in_rollback(stage, "worker")
    stage.update(service("web", 3))
    run(stage, stalled=("worker",))
    assert stack_update(stage).state.is_paused
    assert request(stage, stop_stack, "worker") == ("worker",)
