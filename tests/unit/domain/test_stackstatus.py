"""A stack succeeds only if each unhealthy service has a problem that the updater tolerates."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import ServiceView, StackVerdict
from skep.domain.rows.problems import Cause, Phase, Problem, ProblemCode
from skep.domain.rows.updates import PartialRollback, StackUpdate, UpdateState, UpdateStatus
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import ServiceMode, StackSpec, UpdatePolicy
from skep.domain.stackstatus import evaluate, has_failed
from tests.unit.manager.states import make_service, make_spec, make_stack

WEB = make_spec("web")
COMPLETE = StackUpdate(state=UpdateState.COMPLETED, revision=2, base_revision=1)
FAILED = replace(COMPLETE, state=UpdateState.ROLLBACK_COMPLETED, failed="web")
STACK = make_stack("shop", WEB, revision=2, update=COMPLETE)
ROLLOUT = UpdateStatus(
    state=UpdateState.COMPLETED,
    revision=1,
    base_revision=1,
    policy=UpdatePolicy(),
    started_at_ns=0,
    failed_slots=(1,),
)
DEGRADED = ServiceView(
    service=make_service(WEB, update=ROLLOUT),
    running=2,
    desired=3,
    phase=Phase.STARTING,
    problems=(Problem(text="exit code 1"),),
)


def test_slots_that_the_rollout_skipped_are_a_warning() -> None:
    view = evaluate(STACK, [DEGRADED])
    assert view.verdict is StackVerdict.SUCCEEDED
    assert len(view.warnings) == 1


@pytest.mark.parametrize(
    "fields",
    [
        {"running": 1},
        {"running": 3},
        {"running": 0, "desired": 1},
        {"problems": ()},
        {"problems": (Problem(cause=Cause(code=ProblemCode.NO_NODE)),)},
        {"phase": Phase.UPDATING},
        {"service": make_service(WEB, update=replace(ROLLOUT, revision=2))},
        {"service": make_service(WEB, update=replace(ROLLOUT, state=UpdateState.UPDATING))},
    ],
)
def test_other_problems_of_a_required_service_are_not_tolerated(fields: dict[str, Any]) -> None:
    assert evaluate(STACK, [replace(DEGRADED, **fields)]).verdict is StackVerdict.PENDING


@pytest.mark.parametrize(
    ("update", "phase", "is_converged", "verdict"),
    [
        (COMPLETE, Phase.GAVE_UP, False, StackVerdict.SUCCEEDED),
        (COMPLETE, Phase.RUNNING, False, StackVerdict.PENDING),
        (None, Phase.GAVE_UP, True, StackVerdict.SUCCEEDED),
        (None, Phase.GAVE_UP, False, StackVerdict.FAILED),
    ],
)
def test_failed_job_is_tolerated_only_outside_a_deploy(
    update: StackUpdate | None, phase: Phase, is_converged: bool, verdict: StackVerdict
) -> None:
    job = make_service(replace(WEB, mode=ServiceMode.REPLICATED_JOB))
    view = ServiceView(service=job, phase=phase, is_converged=is_converged)
    assert evaluate(replace(STACK, update=update), [view]).verdict is verdict


@pytest.mark.parametrize("is_optional", [True, False], ids=["optional", "orphaned"])
@pytest.mark.parametrize(
    ("fields", "verdict"),
    [
        ({"running": 3}, StackVerdict.SUCCEEDED),
        ({"problems": ()}, StackVerdict.SUCCEEDED),
        ({"running": 3, "problems": ()}, StackVerdict.PENDING),
        ({"phase": Phase.UPDATING}, StackVerdict.PENDING),
    ],
)
def test_service_that_may_fail_is_awaited_while_it_makes_progress(
    is_optional: bool, fields: dict[str, Any], verdict: StackVerdict
) -> None:
    edge = Dependency(service="app", on="web", condition=Condition.STARTED, is_required=False)
    spec = replace(STACK.spec, dependencies=(edge,)) if is_optional else StackSpec(name="shop")
    view = replace(DEGRADED, service=make_service(WEB), **fields)
    assert evaluate(replace(STACK, spec=spec), [view]).verdict is verdict


@pytest.mark.parametrize(
    ("fields", "phase", "verdict"),
    [
        ({}, Phase.STARTING, StackVerdict.ROLLED_BACK),
        ({"failed": "", "reason": "denied"}, Phase.STARTING, StackVerdict.ROLLED_BACK),
        ({"partial": PartialRollback(services=("db",))}, Phase.STARTING, StackVerdict.ROLLED_BACK),
        ({"partial": PartialRollback(failed=("db",))}, Phase.STARTING, StackVerdict.PAUSED),
        ({"state": UpdateState.PAUSED}, Phase.STARTING, StackVerdict.PAUSED),
        ({"state": UpdateState.ROLLBACK_STARTED}, Phase.STARTING, StackVerdict.PENDING),
        ({"base_revision": None}, Phase.STARTING, StackVerdict.FAILED),
        ({}, Phase.GAVE_UP, StackVerdict.FAILED),
    ],
)
def test_failed_update_decides_the_verdict(
    fields: dict[str, Any], phase: Phase, verdict: StackVerdict
) -> None:
    stack = replace(STACK, update=replace(FAILED, **fields))
    view = evaluate(stack, [replace(DEGRADED, phase=phase)])
    assert (view.verdict, view.warnings) == (verdict, ())


def test_update_has_not_failed_until_its_rollback_ends() -> None:
    assert has_failed(FAILED)
    assert not has_failed(replace(FAILED, state=UpdateState.ROLLBACK_STARTED))
