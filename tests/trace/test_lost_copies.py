"""Traces of copies that a node reports as missing or replaced, and of the ways to continue."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import RESTIC_ATTRIBUTE, RESTIC_INSTALLED
from skep.domain.messages.control import RemoveRequest
from skep.domain.messages.paths import HostPathState
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.ledger import CopyCondition, CopyRole
from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.restores import Restore
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceMode
from skep.errors import CallError
from skep.explain.state import describe_service
from skep.manager.api.control.core.lifecycle import restart_stack, start_stack, stop_stack
from skep.manager.controllers.notifications.core.copies import observe_copies
from skep.manager.operations.core.step import Step
from skep.manager.operations.restores.core import steps as restore_steps
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.workloads.nodes.core.nodes import delete_node
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.resources.core.status_cache import with_data_problems
from skep.manager.workloads.resources.core.volumes import remove_volume
from tests.support.restores import recover
from tests.trace.support import moves
from tests.trace.support.copies import copy, report, volume
from tests.trace.support.events import stage
from tests.trace.support.members import serving
from tests.trace.support.moves import nodes, run_until
from tests.trace.support.operations import advance_operations, get_latest
from tests.trace.support.stacks import (
    DATA,
    OPT_IN,
    count_running,
    db,
    deploy,
    request,
    run,
    service,
    shop,
    stack_update,
    version_of,
)
from tests.trace.support.stage import Stage
from tests.trace.support.storage import BIND

__all__ = ["stage"]

N1 = NodeId("n1")
CONTENT, EMPTY, MISSING = HostPathState.CONTENT, HostPathState.EMPTY, HostPathState.MISSING


def stop_and_prune(stage: Stage, name: str = "data", **changes: Any) -> None:
    deploy(stage, db(1, **changes))
    report(stage, copy(name=name))
    request(stage, stop_stack)
    run(stage, 4)
    report(stage)


def start(stage: Stage) -> set[str | None]:
    request(stage, start_stack)
    return nodes(stage)


def use_files(stage: Stage, state: HostPathState = CONTENT) -> None:
    stage.store.commit(lambda tx: recover(tx, "data", "existing", "n1", state))


def recover_empty(stage: Stage, state: HostPathState, name: str = "data") -> list[OperationPhase]:
    """Start a service without its data, and return the jobs that its node has to run."""
    stage.register("n1", attributes=((RESTIC_ATTRIBUTE, RESTIC_INSTALLED),))
    stage.store.commit(lambda tx: recover(tx, name, "empty", "n1", state))
    jobs = []

    def finish_job(step: Step[Restore]) -> None:
        jobs.append(step.phase)
        restore_steps.record_result(step, restore_steps.JobResult())

    for _ in range(12):
        advance_operations(stage, finish_job)
        stage.run()
    assert get_latest(stage).phase is OperationPhase.COMPLETED
    return jobs


@pytest.mark.parametrize(
    "remove_task",
    [
        lambda stage: request(stage, stop_stack),
        lambda stage: stage.deploy(shop(db(1, replicas=0))),
        lambda stage: stage.remove_stack(),
    ],
    ids=["stopped", "scaled to zero", "removed"],
)
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_task_waits_until_the_same_copy_returns(
    stage: Stage, remove_task: Callable[[Stage], object], is_replaced: bool
) -> None:
    deploy(stage, db(1))
    report(stage, copy())
    remove_task(stage)
    run(stage, 4)
    report(stage, *[copy("y")][:is_replaced])
    [lost] = volume(stage).ledger.losses
    assert (lost.id, lost.condition is CopyCondition.REPLACED) == ("x", is_replaced)
    assert len(list(observe_copies(stage.store.tables))) == 1
    deploy(stage, db(1))
    assert not nodes(stage)
    report(stage, copy())
    assert nodes(stage) == {"n1"}
    assert not list(observe_copies(stage.store.tables))


def test_a_missing_host_path_is_reported_only_once_a_task_waits_for_it(stage: Stage) -> None:
    deploy(stage, db(1, mounts=(BIND,)))
    report(stage, copy(name=BIND.source))
    report(stage)
    run(stage, 4)
    assert not list(observe_copies(stage.store.tables))
    stage.fail("db.1")
    run(stage)
    [condition] = observe_copies(stage.store.tables)
    assert BIND.source in condition.describe()[0]


def test_the_status_of_a_stopped_service_names_the_loss(stage: Stage) -> None:
    stop_and_prune(stage)
    view = stage.store.tables
    status = with_data_problems(view, service_view(view, stage.service("db")), [volume(stage)])
    severity, title, reason = describe_service(status)
    assert (severity, title) == ("bad", "Needs recovery")
    assert reason.startswith("volume data is missing on node n1")


@pytest.mark.parametrize("blocked_in", [None, TaskState.STARTING])
def test_an_assigned_task_gives_up_its_node_and_its_release_survives(
    stage: Stage, blocked_in: TaskState | None
) -> None:
    deploy(stage, db(1, update=OPT_IN))
    report(stage, copy())
    stage.deploy(shop(db(2, update=OPT_IN)))
    for _ in range(4):
        stage.settle()
        stage.work(lambda task, state: None if state is TaskState.RUNNING else state)
    assert not serving(stage)
    stage.work(lambda task, state: blocked_in if task.is_wanted else state)
    report(stage)
    run(stage, 900)
    [waiting] = (task for task in stage.tasks("db") if task.is_wanted)
    assert (waiting.node_id, waiting.attempt) == (None, 0)
    report(stage, copy())
    run(stage)
    assert version_of(stage, serving(stage)["db.1"]) == 2
    assert stack_update(stage).state is UpdateState.COMPLETED


def deploy_without_data(stage: Stage) -> None:
    """Start a deploy that waits for the lost data of db, while web is stopped."""
    deploy(stage, db(1), service("web"))
    report(stage, copy())
    request(stage, stop_stack)
    run(stage, 4)
    report(stage)
    request(stage, start_stack, "db")
    stage.deploy(shop(db(2), service("web")))
    run(stage)
    assert stack_update(stage).state is UpdateState.UPDATING


def test_a_deploy_that_waits_for_data_lets_services_start_and_restart(stage: Stage) -> None:
    deploy_without_data(stage)
    request(stage, start_stack)
    assert request(stage, restart_stack, "web") == ("web",)
    run(stage)
    assert count_running(stage, "web")
    report(stage, copy())
    run(stage)
    assert version_of(stage, serving(stage)["db.1"]) == 2
    assert stack_update(stage).state is UpdateState.COMPLETED


@pytest.mark.parametrize("names", [(), ("db",), ("web",)])
def test_a_stop_pauses_a_deploy_that_waits_for_data(stage: Stage, names: tuple[str, ...]) -> None:
    deploy_without_data(stage)
    request(stage, stop_stack, *names)
    run(stage)
    assert stack_update(stage).state is UpdateState.PAUSED
    report(stage, copy())
    request(stage, start_stack)
    stage.deploy(shop(db(2), service("web")))
    run(stage)
    assert version_of(stage, serving(stage)["db.1"]) == 2
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_a_running_task_stays_until_its_data_is_replaced(stage: Stage) -> None:
    deploy(stage, db(1))
    report(stage, copy())
    old = serving(stage)["db.1"].id
    report(stage, copy("y"))
    run(stage)
    assert serving(stage)["db.1"].id == old
    use_files(stage)
    run(stage)
    assert serving(stage)["db.1"].id != old


@pytest.mark.parametrize(
    "changes", [{"mounts": (replace(DATA, is_movable=True),)}, {"mode": ServiceMode.GLOBAL}]
)
def test_storage_that_starts_empty_by_design_is_never_lost(
    stage: Stage, changes: dict[str, Any]
) -> None:
    stop_and_prune(stage, **changes)
    assert not volume(stage).ledger.losses
    assert start(stage)


def test_a_volume_that_was_never_created_is_not_lost(stage: Stage) -> None:
    deploy(stage, db(1))
    report(stage)
    assert not volume(stage).ledger.losses


def test_a_report_affects_only_its_own_node(stage: Stage) -> None:
    deploy(stage, db(1))
    report(stage, copy())
    report(stage, node="n2")
    report(stage, copy(live_directory="/old"), node="n2")
    states = {row.node_id: (row.role, row.condition) for row in volume(stage).ledger.copies}
    assert states == {
        "n1": (CopyRole.CURRENT, CopyCondition.PRESENT),
        "n2": (CopyRole.UNKNOWN, CopyCondition.PRESENT),
    }
    report(stage)
    report(stage, copy(), node="n2")
    assert not volume(stage).ledger.usable


def test_a_move_expects_the_copy_on_its_target(stage: Stage) -> None:
    deploy(stage, db(1))
    report(stage, copy())
    moves.start(stage)
    run_until(stage)
    report(stage, node="n2", is_new=False)
    report(stage)
    [task] = serving(stage).values()
    assert Dependencies(stage.store.tables).copies(task) == (ExpectedCopy(name="data"),)
    report(stage, copy("y"), node="n2")
    assert Dependencies(stage.store.tables).copies(task) == (ExpectedCopy(name="data", id="y"),)
    assert not volume(stage).ledger.losses


def test_removing_a_lost_volume_deletes_no_other_files(stage: Stage) -> None:
    stop_and_prune(stage)
    stage.remove_stack()
    run(stage, 4)
    report(stage, copy("y"))
    [condition] = observe_copies(stage.store.tables)
    assert "'skep volume rm data'" in condition.describe()[-1]
    stage.store.commit(lambda tx: remove_volume(tx, RemoveRequest(request_id="r", ref="data")))
    assert not stage.node("n1").removed_volumes
    assert not list(observe_copies(stage.store.tables))


def test_a_loss_passes_to_the_removed_node(stage: Stage) -> None:
    stop_and_prune(stage)
    stage.store.commit(lambda tx: delete_node(tx, stage.node("n1"), "was removed"))
    [lost] = volume(stage).ledger.losses
    assert (lost.condition, lost.id, lost.node_id) == (CopyCondition.NODE_GONE, "x", "")


@pytest.mark.parametrize(
    ("state", "message"),
    [
        (MISSING, "has no files"),
        (EMPTY, "has no files"),
        (HostPathState.UNKNOWN, "could not inspect"),
    ],
)
def test_a_choice_that_the_disk_contradicts_is_rejected(
    stage: Stage, state: HostPathState, message: str
) -> None:
    stop_and_prune(stage)
    with pytest.raises(CallError, match=message):
        use_files(stage, state)


def test_accepted_files_become_the_recorded_copy(stage: Stage) -> None:
    stop_and_prune(stage)
    use_files(stage)
    report(stage, is_new=False)
    report(stage, copy("y"))
    assert start(stage) == {"n1"}
    report(stage, copy("x"))
    assert [lost.id for lost in volume(stage).ledger.losses] == ["y"]


def test_a_report_that_predates_accepted_files_does_not_lose_them_for_good(stage: Stage) -> None:
    stop_and_prune(stage)
    use_files(stage)
    report(stage)
    report(stage, copy("y", is_empty=True))
    assert not start(stage)
    report(stage, copy("y"))
    assert nodes(stage) == {"n1"}


def test_an_empty_start_sets_other_files_aside(stage: Stage) -> None:
    stop_and_prune(stage)
    report(stage, copy("y"))
    assert OperationPhase.SWAPPING in recover_empty(stage, CONTENT)
    assert start(stage) == {"n1"}


def test_a_copy_that_returns_after_an_empty_start_is_not_used(stage: Stage) -> None:
    stop_and_prune(stage)
    assert not recover_empty(stage, MISSING)
    report(stage, copy())
    assert not start(stage)
    use_files(stage)
    report(stage, copy())
    assert nodes(stage) == {"n1"}


@pytest.mark.parametrize("action", ["existing", "empty"])
def test_a_missing_host_path_is_left_to_a_deploy(stage: Stage, action: str) -> None:
    stop_and_prune(stage, BIND.source, mounts=(BIND,))
    with pytest.raises(CallError, match=r"--accept-new-storage"):
        stage.store.commit(lambda tx: recover(tx, BIND.source, action, found=MISSING))
