"""Storage keeps one writer, and is not downgraded, when handovers and releases are interrupted."""

from __future__ import annotations

import pytest

from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.errors import CallError
from skep.manager.api.control.core.lifecycle import take_down_stack
from tests.trace.model.writers import find_violation
from tests.trace.support.events import stage
from tests.trace.support.stacks import (
    CRASHING,
    UNPULLABLE,
    after,
    commands,
    db,
    deploy,
    history,
    request,
    roll_back,
    run,
    service,
    shop,
    stack_update,
)
from tests.trace.support.stage import Stage

__all__ = ["stage"]

# Seeds that have found bugs. They depend on the weights.
_REGRESSIONS = (76, 206, 310, 372, 2177, 2262, 2450)
NEEDS_WEB = (after("db", "web", Condition.HEALTHY),)


def expect_confirmation(stage: Stage, to: int = 1) -> None:
    with pytest.raises(CallError, match="use force"):
        stage.deploy(history(stage)[-to].spec, rollback=True, rollback_to=to, reject_downgrade=True)


@pytest.mark.parametrize("seed", [*range(20), *_REGRESSIONS])
def test_volume_survives_a_random_sequence(seed: int) -> None:
    report = find_violation(seed)
    assert not report, report


def test_removal_of_a_started_successor_does_not_bring_back_its_predecessor(stage: Stage) -> None:
    deploy(stage, db(1), service("web"))
    stage.deploy(shop(db(2, "postgres"), service("web", CRASHING)), prune=True)
    run(stage, stalled=["web"])
    stage.remove("postgres")
    run(stage)
    assert not commands(stage, "db")
    assert "postgres may have changed the data" in stack_update(stage).message


@pytest.mark.parametrize("is_down", [False, True])
def test_failed_update_of_a_removed_database_needs_a_confirmation(
    stage: Stage, is_down: bool
) -> None:
    deploy(stage, db(1), service("web"))
    stage.update(db(CRASHING))
    run(stage)
    if is_down:
        request(stage, take_down_stack)
    else:
        stage.remove("db")
    run(stage)
    expect_confirmation(stage)


@pytest.mark.parametrize("is_undone", [False, True])
def test_update_of_a_removed_database_needs_a_confirmation_once_its_release_is_gone(
    stage: Stage, is_undone: bool
) -> None:
    for version in (1, 2):
        deploy(stage, db(1), service("web", version))
    stage.update(db(2))
    run(stage)
    stage.remove("db")
    run(stage)
    if is_undone:
        roll_back(stage)
    else:
        for version in range(3, 14):
            stage.update(service("web", version))
            run(stage, 10)
    expect_confirmation(stage)


def test_update_of_a_database_that_a_rollback_has_removed_needs_a_confirmation(
    stage: Stage,
) -> None:
    deploy(stage, service("web"))
    deploy(stage, db(1), service("web"))
    stage.update(db(2))
    run(stage)
    roll_back(stage, to=1)
    expect_confirmation(stage, to=2)


def test_recreated_database_that_has_not_started_needs_a_confirmation(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, db(version))
    request(stage, take_down_stack)
    run(stage)
    deploy(stage, db(UNPULLABLE))
    expect_confirmation(stage)


def test_successor_does_not_start_once_its_handover_is_reversed(stage: Stage) -> None:
    deploy(stage, db(1, "app"), service("web"))
    stage.deploy(shop(db(2, "app", mounts=()), db(2), service("web")))
    stage.deploy(shop(db(1, "app"), db(3, mounts=()), service("web", 3), dependencies=NEEDS_WEB))
    run(stage, stalled=["web"])
    assert (commands(stage, "app"), commands(stage, "db")) == ({"1"}, set())
    run(stage)
    assert (commands(stage, "app"), commands(stage, "db")) == ({"1"}, {"3"})


def test_successor_waits_for_its_predecessor_during_another_rollback(stage: Stage) -> None:
    deploy(stage, db(1), service("web"), service("api"))
    moved = (db(2, mounts=()), db(2, "postgres"), service("web", 2))
    stage.deploy(shop(*moved, service("api"), dependencies=NEEDS_WEB))
    stage.deploy(shop(service("api", 2, replicas=2)), partial=True)
    run(stage, 2, stalled=["web"])
    stage.fail("api.1")
    run(stage, stalled=["web", "api"])
    assert stack_update(stage).state is UpdateState.ROLLBACK_STARTED
    assert not commands(stage, "postgres")
    run(stage)
    assert commands(stage, "postgres") == {"2"}
