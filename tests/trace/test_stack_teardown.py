"""Traces of taking some or all services of a stack down, and of what follows."""

from __future__ import annotations

import pytest

from skep.domain import stackstatus
from skep.domain.base import replace
from skep.domain.messages.control import StackStatus, StackVerdict, StackView
from skep.domain.partial_deploy import select_services
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.spec.service import StackSpec
from skep.errors import CallError
from skep.explain.stacks import suggest_rollback
from skep.manager.api.control.core.lifecycle import start_stack, take_down_stack
from skep.manager.controllers.notifications.core.workloads import Workloads
from skep.manager.workloads.resources.core.stack_revisions import list_stack_history, revisions_of
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import stage
from tests.trace.support.stacks import (
    count_running,
    deploy,
    deploy_shop,
    end_migration,
    exists,
    job,
    ordered_shop,
    pass_time,
    request,
    roll_back,
    run,
    service,
    specified,
    stack_update,
)
from tests.trace.support.stage import Stage

__all__ = ["stage"]


def down(stage: Stage, *names: str) -> tuple[str, ...]:
    changed = request(stage, take_down_stack, *names)
    stage.run()
    return changed


def up(stage: Stage, spec: StackSpec, **options: object) -> None:
    stage.deploy(spec, **options)
    for _ in range(120):
        if exists(stage, "migrate") and count_running(stage, "migrate"):
            end_migration(stage)
        if stack_update(stage).state.is_active:
            pass_time(stage, 1)
    assert not stack_update(stage).state.is_active, stack_update(stage)


def undo(stage: Stage) -> None:
    up(stage, stage.stack().spec, rollback=True, prune=True, undo_from=stage.stack().revision)


def status(stage: Stage) -> StackView:
    tables = stage.store.tables
    return stackstatus.evaluate(
        stage.stack(), [service_view(tables, row) for row in tables.all(Service)]
    )


def outcomes(stage: Stage) -> list[RevisionOutcome | None]:
    tables, stack = stage.store.tables, stage.stack()
    return [row.outcome for row in list_stack_history(tables, stack, revisions_of(tables, stack))]


def release_of(stage: Stage, name: str) -> str:
    assert count_running(stage, name)
    return stage.service(name).spec.task.run.command[-1]


def test_the_next_deploy_continues_the_history(stage: Stage) -> None:
    deploy_shop(stage)
    up(stage, ordered_shop(2))
    assert request(stage, take_down_stack) == ("db", "migrate", "web")
    stage.settle()
    assert (stage.service("web").is_removing, stage.service("db").is_removing) == (True, False)
    with pytest.raises(CallError, match="still being taken down"):
        stage.deploy(ordered_shop(2))
    stage.lead()
    stage.run()
    assert (status(stage).status, status(stage).services) == (StackStatus.DOWN, ())
    assert outcomes(stage) == [RevisionOutcome.DOWN, RevisionOutcome.SUPERSEDED]
    assert down(stage) == ()
    with pytest.raises(CallError, match="is down; to deploy it, run 'skep up'"):
        request(stage, start_stack)
    up(stage, ordered_shop(2))
    assert (stage.stack().revision, status(stage).status) == (3, StackStatus.CONVERGED)
    assert outcomes(stage)[0] is RevisionOutcome.CURRENT
    undo(stage)
    assert release_of(stage, "web") == "1"


def test_a_rollback_starts_the_whole_stack(stage: Stage) -> None:
    deploy_shop(stage)
    up(stage, ordered_shop(2))
    down(stage)
    undo(stage)
    assert (release_of(stage, "web"), release_of(stage, "db")) == ("1", "1")
    assert (exists(stage, "migrate"), status(stage).verdict) == (False, StackVerdict.SUCCEEDED)


def test_a_release_in_progress_ends_without_a_notification(stage: Stage) -> None:
    deploy_shop(stage)
    stage.deploy(ordered_shop(2, service("mailer")))
    with pytest.raises(CallError, match="the release in progress needs service 'web'"):
        down(stage, "web")
    down(stage)
    pass_time(stage)
    assert (status(stage).status, stage.stack().revision) == (StackStatus.DOWN, 2)
    assert outcomes(stage)[0] is RevisionOutcome.FAILED
    assert not list(Workloads(stage.store.tables, stage.clock.wall()).observe())
    up(stage, ordered_shop(3))
    undo(stage)
    assert release_of(stage, "web") == "1"


def test_a_failed_deploy_does_not_return_to_what_was_taken_down(stage: Stage) -> None:
    deploy_shop(stage)
    down(stage)
    for release in (2, 3):
        stage.deploy(replace(ordered_shop(release), dependencies=()))
        stage.settle()
        stage.fail(stage.tasks("migrate")[-1].name)
        pass_time(stage)
        assert (status(stage).verdict, stage.stack().revision) == (StackVerdict.FAILED, release)
        assert suggest_rollback(status(stage)) == (1, "start revision 1, which was taken down")
    undo(stage)
    assert (release_of(stage, "web"), release_of(stage, "db")) == ("1", "1")
    assert stage.stack().fallback_revision == stage.stack().revision


def test_only_the_named_services_are_removed(stage: Stage) -> None:
    deploy_shop(stage)
    with pytest.raises(CallError, match="'wbe' not found in stack shop"):
        down(stage, "db", "wbe")
    assert (down(stage, "db"), down(stage, "db")) == (("db",), ())
    assert (exists(stage, "db"), count_running(stage, "web"), stage.stack().is_down) == (
        False,
        2,
        False,
    )
    with pytest.raises(CallError, match="'db' is down; to deploy it, run 'skep up db'"):
        request(stage, start_stack, "db")
    up(stage, select_services(ordered_shop(), ["db"]), partial=True)
    assert count_running(stage, "db") == 1
    down(stage, "db", "web", "migrate")
    assert status(stage).status is StackStatus.DOWN


def test_a_service_does_not_wait_for_dependencies_that_stay_down(stage: Stage) -> None:
    deploy_shop(stage)
    down(stage)
    up(stage, select_services(ordered_shop(), ["web"], no_deps=True), partial=True)
    assert (count_running(stage, "web"), exists(stage, "db")) == (2, False)


def test_a_rollback_waits_for_the_dependencies_behind_a_job(stage: Stage) -> None:
    deploy_shop(stage)
    down(stage)
    stage.deploy(stage.stack().spec, rollback=True, prune=True, rollback_to=1)
    assert (exists(stage, "db"), exists(stage, "web")) == (True, False)
    pass_time(stage)
    assert (count_running(stage, "web"), exists(stage, "migrate")) == (2, False)


def test_an_exclusive_run_is_not_interrupted(stage: Stage) -> None:
    migration = replace(job(), task=replace(job().task, stop_after_disconnect_ns=30 * 10**9))
    stage.deploy(StackSpec(name="shop", services=(migration,)))
    stage.settle()
    stage.work()
    with pytest.raises(CallError, match="remove it first: skep service rm migrate"):
        down(stage)
    stage.remove("migrate")
    down(stage)
    assert status(stage).status is StackStatus.DOWN


def test_a_lost_node_does_not_block_it(stage: Stage) -> None:
    deploy_shop(stage)
    for node in {task.node_id for task in stage.tasks("web") if task.node_id}:
        stage.kill_node(node)
    down(stage)
    assert status(stage).status is StackStatus.DOWN


def test_a_docker_client_can_deploy_it_again(stage: Stage) -> None:
    stage.create(service("web"), stack="shop")
    stage.run()
    down(stage)
    stage.create(service("web"), stack="shop")
    stage.run()
    assert status(stage).status is StackStatus.CONVERGED


@pytest.mark.parametrize("is_finished", [False, True])
def test_the_stack_can_be_removed_later(stage: Stage, is_finished: bool) -> None:
    deploy_shop(stage)
    request(stage, take_down_stack)
    if is_finished:
        stage.run()
    stage.remove_stack()
    stage.run()
    assert (stage.store.tables.named(Stack, "shop"), exists(stage, "db")) == (None, False)


def test_rollback_of_a_stack_that_is_down_undoes_only_the_last_update(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, service("web", version))
    stage.update(service("web", 3))
    run(stage)
    down(stage)
    roll_back(stage)
    assert specified(stage) == {"web": 2}
