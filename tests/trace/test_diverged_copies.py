"""Traces of a task that writes to another directory than the one that its engine now uses."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.base import replace
from skep.domain.messages.sleep import ServiceActivity, TaskActivity
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.ledger import CopyDecision
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Volume
from skep.domain.rows.sleep import SleepStatus, SleepStep
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import Port
from skep.errors import CallError
from skep.manager.api.control.core.lifecycle import restart_stack, stop_stack
from skep.manager.controllers.notifications.core.copies import observe_copies
from skep.manager.controllers.sleep.core import steps as sleep_steps
from skep.manager.controllers.sleep.core.reports import Reports
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from tests.support.restores import recover
from tests.trace.support import moves, reboots
from tests.trace.support.copies import DIVERGED, copy, report
from tests.trace.support.events import stage
from tests.trace.support.members import serving
from tests.trace.support.stacks import db, deploy, request, run, service, shop
from tests.trace.support.stage import Stage
from tests.trace.support.users import as_request

__all__ = ["stage"]

BOTH = "db.1 must keep running: .* is in /old/data, .* stale copy in /new/data"
DB_AFTER_WEB = (Dependency(service="db", on="web"),)
STOPS: dict[str, Callable[[Stage], object]] = {
    "update": lambda stage: stage.update(db(3)),
    "deploy": lambda stage: stage.deploy(shop(db(3), service("web"))),
    "deploy after a dependency": lambda stage: stage.deploy(
        shop(db(3), service("web", 2), dependencies=DB_AFTER_WEB)
    ),
    "prune": lambda stage: stage.deploy(shop(service("web", 2)), prune=True),
    "rollback": lambda stage: stage.roll_back("db"),
    "restart": lambda stage: request(stage, restart_stack),
    "task restart": lambda stage: stage.restart_task(serving(stage)["db.1"].id),
    "scale down": lambda stage: stage.update(db(2, replicas=0)),
    "stop": lambda stage: request(stage, stop_stack),
    "drain": lambda stage: stage.set_availability("n1", Availability.DRAIN),
    "service removal": lambda stage: stage.remove("db"),
    "stack removal": lambda stage: stage.remove_stack(),
}


def diverge(stage: Stage) -> str:
    """Deploy a database whose copy then diverges, and return the ID of its task."""
    deploy(stage, db(1))
    deploy(stage, db(2), service("web"))
    report(stage, copy())
    report(stage, DIVERGED)
    return serving(stage)["db.1"].id


@pytest.mark.parametrize("name", STOPS)
def test_a_request_that_would_stop_the_task_is_rejected(stage: Stage, name: str) -> None:
    diverge(stage)
    with pytest.raises(CallError, match=BOTH):
        as_request(stage, STOPS[name])


@pytest.mark.parametrize("name", STOPS)
def test_an_earlier_request_waits_until_the_copy_no_longer_diverges(
    stage: Stage, name: str
) -> None:
    task_id = diverge(stage)
    STOPS[name](stage)
    run(stage)
    assert serving(stage)["db.1"].id == task_id
    report(stage, copy())
    run(stage)
    if name not in ("prune", "deploy after a dependency"):
        # Those deploys have been rolled back, because their later step was rejected.
        assert all(
            task.id != task_id or task.is_terminal
            for task in stage.store.tables.tasks_of_node("n1")
        )


def test_other_services_can_be_deployed(stage: Stage) -> None:
    task_id = diverge(stage)
    as_request(stage, lambda stage: stage.deploy(shop(db(2), service("web", 2))))
    run(stage)
    assert serving(stage)["db.1"].id == task_id


def decide(stage: Stage, *, stop: bool) -> None:
    action = "stop" if stop else "existing"
    as_request(
        stage, lambda stage: stage.store.commit(lambda tx: recover(tx, "data", action, "n1"))
    )


def accepted_directory(stage: Stage) -> str:
    [task] = (task for task in stage.tasks("db") if task.is_wanted)
    [expected] = Dependencies(stage.store.tables).copies(task)
    return expected.accepted_directory


def test_the_new_directory_is_accepted_only_after_the_task_has_exited(stage: Stage) -> None:
    diverge(stage)
    for reason in ("not available.*--stop", "still using /old/data"):
        with pytest.raises(CallError, match=reason):
            decide(stage, stop=False)
        decide(stage, stop=True)
    for _ in range(4):
        stage.work(lambda task, state: None if task.is_wanted else state)
        stage.settle()
    assert not accepted_directory(stage)
    decide(stage, stop=False)
    report(stage, DIVERGED)
    assert accepted_directory(stage) == "/new/data"
    report(stage, replace(DIVERGED, directory="/third/data"))
    assert not accepted_directory(stage)


def test_a_move_is_rejected(stage: Stage) -> None:
    diverge(stage)
    with pytest.raises(CallError, match=r"cannot move data: .* is in /old/data"):
        moves.start(stage)


def test_a_reboot_is_rejected(stage: Stage) -> None:
    diverge(stage)
    reboots.boot(stage, "n1")
    with pytest.raises(CallError, match=BOTH):
        reboots.start(stage, "n1", accept=True)


@pytest.mark.parametrize(
    ("found", "step"), [(copy(), SleepStep.DIVERTING), (DIVERGED, SleepStep.NONE)]
)
def test_an_idle_service_stays_awake(stage: Stage, found: LocalCopy, step: SleepStep) -> None:
    policy = AutoscaleSpec(min_replicas=0, max_replicas=1)
    deploy(stage, db(1, autoscale=policy, ports=(Port(target=80, published=80),)))
    report(stage, copy())
    report(stage, found)
    row, idle = stage.service("db"), TaskActivity(task_id=serving(stage)["db.1"].id, is_idle=True)
    reports = Reports({row.id: [("n1", ServiceActivity(service_id=row.id, tasks=(idle,)))]})
    stage.store.commit(lambda tx: sleep_steps.advance(tx, row, reports, age_s=3600.0))
    assert (stage.service("db").sleep or SleepStatus()).step is step


def test_the_notification_names_both_directories(stage: Stage) -> None:
    diverge(stage)
    [condition] = observe_copies(stage.store.tables)
    assert (
        "is in /old/data, but a new task would use a stale copy in /new/data"
        in condition.describe()[0]
    )


def test_a_decision_outlasts_the_removal_of_the_live_files(stage: Stage) -> None:
    diverge(stage)
    decide(stage, stop=True)
    for is_live_empty in (True, False):
        report(stage, replace(DIVERGED, is_live_empty=is_live_empty))
        (record,) = (copy for row in stage.store.tables.all(Volume) for copy in row.ledger.copies)
        assert (record.is_live_empty, record.decision) == (is_live_empty, CopyDecision.STOP)
