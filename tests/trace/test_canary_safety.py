"""Traces of canary releases that meet storage, unfinished updates and restores."""

from __future__ import annotations

from typing import Any, cast

import pytest

from skep.domain.base import ClusterId, pairs, replace
from skep.domain.rows.analysis import CanaryAnalysis, DependentsTally, RouteCounts
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.canary import NO_CANARY, CanaryPolicy, CanaryPromotion, UpdateStrategy
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import DOCKER, Port, ServiceSpec, StackSpec, UpdateOrder, UpdatePolicy
from skep.errors import CallError, Rejected
from skep.manager.controllers.analysis.actor import CanaryJudge
from skep.manager.controllers.analysis.core import dependents
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.restore import build_restored_database
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import canary as transitions
from skep.manager.server.adapters.metrics import canary_metrics, service_task_metrics
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.canaries import (
    BLUE_GREEN,
    abort,
    both_strategies,
    cluster,
    exposed,
    healthy,
    promote,
    releasing,
    running,
    shop,
    wait,
    web,
)
from tests.trace.support.events import status_of
from tests.trace.support.members import set_status
from tests.trace.support.stage import Stage, run_sync, spec


def container(release: int, replicas: int = 1, **changes: object) -> ServiceSpec:
    return web(release, BLUE_GREEN, replicas=replicas, engine=DOCKER, image="db", **changes)


def report_volume(stage: Stage, task: Task, digit: int) -> None:
    reported = replace(task.status, volumes=(("/data", str(digit) * 64),))
    stage.store.commit(lambda tx: tx.update(replace(task, status=reported)))


def with_image_volume() -> Stage:
    stage = cluster()
    stage.create(container(1))
    stage.run()
    report_volume(stage, stage.task("web.1"), 1)
    stage.run()
    return stage


@pytest.mark.parametrize("replicas", [0, 1])
def test_image_volume_rejects_the_release_even_without_a_task(replicas: int) -> None:
    stage = with_image_volume()
    stage.update(container(1, replicas))
    wait(stage)
    with pytest.raises(Rejected, match="single-writer storage"):
        stage.update(container(2))
    stage.update(container(2, update=UpdatePolicy(order=UpdateOrder.START_FIRST)))
    wait(stage)
    assert running(stage) == [1, 2]


def test_restart_with_an_image_volume_stops_first() -> None:
    stage = with_image_volume()
    stage.update(container(1, force_update=1))
    while stage.settle() or stage.work():
        assert sum(task.desired_state is DesiredState.RUNNING for task in stage.tasks()) <= 1
    assert running(stage) == [2]


def test_volume_that_only_the_new_image_declares_aborts_the_release() -> None:
    stage = cluster()
    stage.create(container(1))
    stage.run()
    stable = healthy(stage, 1)
    stage.update(container(2))
    stage.settle()
    report_volume(stage, stage.task("web.1"), 2)
    wait(stage)
    assert "/data of a single replica is single-writer storage" in status_of(stage).reason
    assert (healthy(stage, 1), stage.store.tables.count(Volume)) == (stable, 0)


@pytest.mark.parametrize("live", [1, 2])
def test_scaling_to_one_replica_retains_the_volume_of_the_live_revision(live: int) -> None:
    stage = releasing(BLUE_GREEN, replicas=2, engine=DOCKER, image="db")
    for task in stage.tasks():
        report_volume(stage, task, task.revision)
    if live == 2:
        promote(stage)
    stage.update(container(2))
    wait(stage)
    assert running(stage) == [live]
    assert [row.name for row in stage.store.tables.all(Volume)] == [str(live) * 64]


@both_strategies
def test_version_that_is_being_rolled_back_cannot_be_a_canary(policy: CanaryPolicy) -> None:
    stage = releasing(policy)
    promote(stage)
    wait(stage)
    stage.roll_back("web")
    with pytest.raises(CallError, match="its rollback has not finished"):
        stage.update(web(2, policy))
    stage.run()
    stage.update(web(2, policy))
    assert exposed(stage) == [1, 1, 1, 1]


@both_strategies
@pytest.mark.parametrize("is_promoted", [False, True])
def test_fix_interrupts_a_stuck_rollback(policy: CanaryPolicy, is_promoted: bool) -> None:
    stage = releasing(policy)
    promote(stage)
    wait(stage)
    stage.roll_back("web")
    stage.settle()
    stage.advance(10)
    stage.update(web(4, policy))
    stage.settle()
    for task in (task for task in stage.tasks() if task.revision == 4):
        set_status(stage, task, state=TaskState.RUNNING)
    stage.settle()
    view = service_view(stage.store.tables, stage.service())
    assert view.is_awaiting_promotion
    assert "still on revision 2" in view.problems[0].text
    assert running(stage).count(2) == 4
    (promote if is_promoted else abort)(stage)
    wait(stage)
    assert running(stage) == [4 if is_promoted else 1] * 4


def test_release_can_follow_an_abort() -> None:
    stage = releasing(NO_CANARY)
    wait(stage)
    stage.update(web(3))
    stage.run()
    abort(stage)
    stage.update(web(4))
    assert exposed(stage) == [2, 2, 2, 2]


@pytest.mark.parametrize("strategy", [UpdateStrategy.CANARY, UpdateStrategy.BLUE_GREEN])
def test_restored_cluster_leaves_an_automatic_release_to_a_user(strategy: UpdateStrategy) -> None:
    stage = releasing(CanaryPolicy(strategy=strategy, promote=CanaryPromotion.AUTO))
    before, backup = running(stage), Database()
    backup.tables.put(stage.service())
    [service] = build_restored_database(backup, ClusterId("new"), 0, 0).tables.all(Service)

    def restore(tx: Transaction) -> None:
        tx.update(service)
        for task in stage.tasks():
            tx.remove(Task, task.id)

    stage.store.commit(restore)
    wait(stage, 3600)
    assert (running(stage), stage.service().is_awaiting_promotion) == (before, True)
    promote(stage)
    wait(stage)
    assert running(stage) == [2, 2, 2, 2]


def test_restored_cluster_still_says_why_a_canary_was_withdrawn() -> None:
    stage, backup = releasing(CanaryPolicy(strategy=UpdateStrategy.CANARY)), Database()
    stage.store.commit(lambda tx: transitions.withdraw(tx, stage.service(), "suspect"))
    backup.tables.put(stage.service())
    [service] = build_restored_database(backup, ClusterId("new"), 0, 0).tables.all(Service)
    assert service.canary == stage.service().canary


@pytest.mark.parametrize("outcome", [1, 2])
def test_deploy_is_independent_of_a_canary_that_a_service_update_started(outcome: int) -> None:
    stage = cluster()
    stage.deploy(shop(1))
    wait(stage)
    stage.update(web(2))
    stage.deploy(shop(2))
    wait(stage)
    assert stage.service("web").is_awaiting_promotion
    assert stage.service("front").is_updated
    (promote if outcome == 2 else abort)(stage)
    wait(stage)
    assert [stage.service(name).task_revision for name in ("web", "front")] == [outcome, 3]


def test_repeated_deploy_prunes_nothing_before_the_promotion() -> None:
    stage = cluster()
    stage.deploy(shop(1))
    for _ in range(2):
        wait(stage)
        stage.deploy(replace(shop(2), services=(web(2),), dependencies=()), prune=True)
    wait(stage)
    assert not stage.service("api").is_removing


def test_scheme_change_that_would_cut_off_the_stable_tasks_is_rejected() -> None:
    labels = {"traefik.http.routers.a.rule": "Host(`a.org`)"}
    stage = releasing(routes=(), labels=pairs(labels))
    labels["traefik.http.services.a.loadbalancer.server.scheme"] = "h2c"
    with pytest.raises(Rejected, match="changes the scheme of target port 80"):
        stage.update(web(3, routes=(), labels=pairs(labels)))


def test_gauges_report_the_release_and_do_not_count_tasks_without_traffic() -> None:
    gauges = canary_metrics([releasing().service()])
    assert [gauge.samples[0].value for gauge in gauges] == [0.25, 1]
    stage = releasing(BLUE_GREEN, replicas=1)
    stage.report(healthy(stage, 1)[0], TaskState.FAILED)
    desired, available, _ = service_task_metrics([stage.service()], stage.tasks())
    assert (desired.samples[0].value, available.samples[0].value) == (1, 0)


def test_release_that_waited_for_a_dependency_is_checked_again() -> None:
    def shop(release: int) -> StackSpec:
        db = spec("db", image=f"db:{release}")
        dependency = Dependency(service="web", on="db")
        return StackSpec(name="shop", services=(container(release), db), dependencies=(dependency,))

    stage = cluster()
    stage.deploy(shop(1))
    wait(stage)
    stage.deploy(shop(2))
    report_volume(stage, stage.task("web.1"), 1)
    wait(stage)
    update = stage.stack().update
    assert update is not None
    assert "single-writer storage" in update.reason
    assert stage.service().revision == 1


def test_stack_deploy_cannot_continue_without_its_canary() -> None:
    stage = cluster()
    for release in (1, 2, 3):
        stage.deploy(shop(release))
        wait(stage)
        if release == 2:
            promote(stage)
            wait(stage)
    for reverted in (web(2), web(1, NO_CANARY)):
        with pytest.raises(CallError, match="skep service rollback web"):
            stage.update(reverted)
    with pytest.raises(CallError, match="skep service rollback web"):
        stage.roll_back("web", 1)
    stage.update(web(4))
    wait(stage)
    assert stage.service("front").task_revision == 2
    promote(stage)
    wait(stage)
    assert stage.service("front").task_revision == 3


@pytest.mark.parametrize("decision", ["promote", "abort", "resume"])
def test_withdrawn_canary_has_no_traffic_until_a_user_decides(decision: str) -> None:
    stage = releasing(
        CanaryPolicy(strategy=UpdateStrategy.CANARY), routes=(), ports=(Port(target=80),)
    )
    stage.store.commit(lambda tx: transitions.withdraw(tx, stage.service(), "suspect"))
    stage.lead()
    wait(stage, 3600)
    assert (exposed(stage), running(stage)) == ([1, 1, 1, 1], [1, 1, 1, 1, 2])
    assert stage.service().is_awaiting_promotion
    if decision == "resume":
        stage.store.commit(lambda tx: transitions.resume(tx, stage.service()))
    else:
        (promote if decision == "promote" else abort)(stage)
    wait(stage)
    expected = {"promote": [2, 2, 2, 2], "abort": [1, 1, 1, 1], "resume": [1, 1, 1, 1, 2]}
    assert exposed(stage) == expected[decision]
    assert not stage.service().is_awaiting_promotion


@pytest.mark.parametrize("retry", ["resume", "update", "abort and update", "resume much later"])
def test_failures_of_a_withdrawn_canary_are_not_the_next_baseline(retry: str) -> None:
    policy = CanaryPolicy(strategy=UpdateStrategy.CANARY)
    stage, good, bad = releasing(policy), RouteCounts(successes=99), RouteCounts(errors=99)
    analysis = CanaryAnalysis(dependents=DependentsTally(before=good))
    first = stage.service().canary
    assert first is not None
    judged = replace(first, analysis=analysis)
    stage.store.commit(
        lambda tx: transitions.withdraw(
            tx, transitions.write_status(tx, stage.service(), judged), "suspect"
        )
    )
    if "abort" in retry:
        abort(stage)
    wait(stage, 3600 if "later" in retry else 60)
    if "resume" in retry:
        stage.store.commit(lambda tx: transitions.resume(tx, stage.service()))
    else:
        stage.update(web(3, policy))
    seen = dependents.Observation(("front",), earlier=bad)
    second = stage.service().canary
    assert second is not None
    tally = dependents.set_baseline(second.analysis or CanaryAnalysis(), seen).dependents
    assert tally is not None
    assert tally.before == (bad if "later" in retry else good)


def test_promoted_revision_is_not_proven_while_a_task_is_monitored() -> None:
    stage = cluster()
    for write, command in ((stage.create, "old"), (stage.update, "new")):
        write(spec(command=(command,), replicas=2, canary=replace(BLUE_GREEN, keep_old_ns=0)))
        wait(stage)
    # The slot's stable task ends up newer than its canary.
    for revision in (2, 1):
        stage.restart_task(next(task.id for task in healthy(stage, revision) if task.slot == 1))
        stage.run()
        stage.advance(0.1)
    promote(stage)
    stage.run()
    assert not status_of(stage).is_proven
    wait(stage)
    assert running(stage) == [2, 2]


def test_baseline_is_read_at_once_while_another_canary_is_judged() -> None:
    policy = CanaryPolicy(strategy=UpdateStrategy.CANARY)
    stage, mailbox = releasing(policy), key_queue("judge")
    stage.create(replace(web(1, policy, routes=()), name="api"))
    stage.run()
    judge = CanaryJudge(stage.env, mailbox, cast("Any", stage.store), stage.term, cast("Any", None))
    run_sync(judge.started())
    run_sync(judge.reconcile(run_sync(mailbox.take())))
    stage.update(web(2, policy, replicas=5))
    assert len(mailbox) == 0
    stage.update(replace(web(2, policy, routes=()), name="api"))
    assert len(mailbox) == 1
