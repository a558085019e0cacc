"""Traces of canary and blue-green releases: which tasks run, and which of them get traffic."""

from __future__ import annotations

import contextlib
from random import Random

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.canary import CanaryPhase
from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.canary import CanaryPolicy, CanaryPromotion, NoEvidenceAction, UpdateStrategy
from skep.domain.spec.service import (
    HttpRoute,
    Placement,
    Port,
    Resources,
    RestartCondition,
    RestartPolicy,
    StackSpec,
)
from skep.errors import CallError, Rejected
from skep.manager.orchestration.services import canary
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.workloads.resources.core.quotas import count_of
from tests.trace.support.canaries import (
    BLUE_GREEN,
    MANUAL,
    abort,
    both_strategies,
    cluster,
    exposed,
    healthy,
    project,
    promote,
    releasing,
    running,
    shop,
    wait,
    web,
)
from tests.trace.support.events import status_of
from tests.trace.support.stacks import db
from tests.trace.support.stage import Stage
from tests.trace.support.storage import ORDER, finish, hold


def buckets(stage: Stage) -> set[int]:
    split = project(stage).split
    return set(() if split is None else split.buckets)


def test_canary_waits_for_promotion_and_then_only_gains_clients() -> None:
    stage = releasing()
    stage.lead()
    wait(stage, 7200)
    assert stage.service().is_awaiting_promotion
    assert (exposed(stage), len(buckets(stage))) == ([1, 1, 1, 1, 2], 5)
    assert count_of(stage.store.tables, stage.service()).tasks == 5
    (first,), before = healthy(stage, 2), buckets(stage)
    promote(stage)
    while stage.settle() or stage.work():
        assert before <= buckets(stage)
        assert len(exposed(stage)) >= 4
        before = buckets(stage)
    wait(stage)
    assert (status_of(stage).state, running(stage)) == (UpdateState.COMPLETED, [2, 2, 2, 2])
    assert first in healthy(stage, 2)


def test_blue_green_switches_at_once_and_keeps_the_old_tasks_for_a_while() -> None:
    stage = releasing(BLUE_GREEN)
    assert (exposed(stage), len(healthy(stage, 2))) == ([1, 1, 1, 1], 4)
    assert not any(task.name_rank for task in project(stage).inactive_endpoints)
    promote(stage)
    assert (exposed(stage), len(buckets(stage))) == ([2, 2, 2, 2], 20)
    wait(stage, 25)
    assert len(healthy(stage, 1)) == 4
    wait(stage, 10)
    assert (status_of(stage).state, running(stage)) == (UpdateState.COMPLETED, [2, 2, 2, 2])


def test_blue_green_gets_no_traffic_even_if_no_stable_task_is_left() -> None:
    stage = releasing(BLUE_GREEN, replicas=1)
    stage.report(healthy(stage, 1)[0], TaskState.FAILED)
    stage.run()
    assert (exposed(stage), buckets(stage)) == ([], set())


@pytest.mark.parametrize("case", ["canary", "blue-green", "switched", "rollback"])
def test_abort_moves_all_traffic_in_one_commit_and_replaces_no_stable_task(case: str) -> None:
    stage = releasing(MANUAL if case == "canary" else BLUE_GREEN)
    stable = healthy(stage, 1)
    if case == "switched":
        promote(stage)
        stage.run()
    if case == "rollback":
        stage.roll_back("web")
    else:
        abort(stage)
    assert (exposed(stage), buckets(stage)) == ([1, 1, 1, 1], set())
    stage.run()
    assert (healthy(stage, 1), healthy(stage, 2)) == (stable, [])
    assert stage.service().is_rolled_back
    with pytest.raises(CallError, match="ended with: aborted by"):
        promote(stage)


def test_crash_rolls_back_and_the_same_revision_can_be_tried_again() -> None:
    stage = releasing()
    wait(stage, 600)
    stage.report(healthy(stage, 2)[0], TaskState.FAILED, "exit 3")
    assert buckets(stage) == set()
    stage.run()
    assert stage.service().is_rolled_back
    assert "of the new revision failed: exit 3" in status_of(stage).reason
    wait(stage)
    stage.update(web(2))
    stage.run()
    promote(stage)
    wait(stage)
    assert running(stage) == [4, 4, 4, 4]


@both_strategies
@pytest.mark.parametrize("condition", [RestartCondition.ON_FAILURE, RestartCondition.NONE])
@pytest.mark.parametrize("ports", [(), (Port(target=80, published=8080),)], ids=["route", "port"])
def test_server_that_exits_with_code_0_rolls_back(
    policy: CanaryPolicy, condition: RestartCondition, ports: tuple[Port, ...]
) -> None:
    changes = {"ports": ports, "routes": ()} if ports else {}
    stage = releasing(policy, restart=RestartPolicy(condition=condition), **changes)
    stable = healthy(stage, 1)
    stage.report(healthy(stage, 2)[0], TaskState.COMPLETE)
    wait(stage)
    assert stage.service().is_rolled_back
    assert "of the new revision exited with code 0" in status_of(stage).reason
    assert (healthy(stage, 1), healthy(stage, 2)) == (stable, [])


def test_canary_without_routes_or_ports_may_complete() -> None:
    stage = releasing(restart=RestartPolicy(condition=RestartCondition.NONE), routes=())
    stage.report(healthy(stage, 2)[0], TaskState.COMPLETE)
    wait(stage)
    assert stage.service().is_awaiting_promotion


@both_strategies
@pytest.mark.parametrize("fault", ["crash", "drain", "loss", "restart"])
@pytest.mark.parametrize("is_promoted", [True, False])
def test_tasks_are_replaced_by_their_own_revision(
    policy: CanaryPolicy, fault: str, is_promoted: bool
) -> None:
    stage = releasing(policy)
    wait(stage)
    before, old, new = running(stage), healthy(stage, 1)[0], healthy(stage, 2)[0]
    for task in (old, new):
        if fault == "drain":
            stage.set_availability(str(task.node_id), Availability.DRAIN)
        elif fault == "loss":
            stage.kill_node(str(task.node_id))
        elif fault == "crash" and task is old:
            stage.report(task, TaskState.FAILED)
        else:
            stage.restart_task(task.id)
    wait(stage)
    assert (running(stage), stage.service().is_awaiting_promotion) == (before, True)
    assert {old.id, new.id}.isdisjoint(task.id for task in stage.tasks() if is_serving(task))
    if is_promoted:
        promote(stage)
    else:
        abort(stage)
    wait(stage)
    assert running(stage) == [2 if is_promoted else 1] * 4
    assert not status_of(stage).state.is_active


def test_scaling_applies_to_both_revisions_and_survives_an_abort() -> None:
    stage = releasing()
    first = healthy(stage, 2)[0]
    for replicas, canaries in ((8, 2), (2, 1)):
        stage.update(web(2, replicas=replicas))
        wait(stage)
        assert running(stage) == [1] * replicas + [2] * canaries
        assert first in healthy(stage, 2)
    abort(stage)
    wait(stage)
    assert running(stage) == [1, 1]


def test_share_grows_only_once_its_tasks_are_healthy() -> None:
    stage = releasing(CanaryPolicy(strategy=UpdateStrategy.CANARY))
    stage.store.commit(lambda tx: canary.start_step(tx, stage.service(), 2))
    stage.settle()
    assert len(buckets(stage)) == 2
    stage.run()
    assert (len(buckets(stage)), len(healthy(stage, 2))) == (10, 4)


@pytest.mark.parametrize(
    ("share", "expected"), [(0, [1, 1, 1, 1]), (25, [1, 1, 1, 2]), (75, [1, 2, 2, 2])]
)
def test_share_without_routes_follows_the_task_count(share: int, expected: list[int]) -> None:
    stage = releasing(replace(MANUAL, share=share), routes=(), ports=(Port(target=80),))
    assert (exposed(stage), len(healthy(stage, 1))) == (expected, 4)


@both_strategies
def test_another_deploy_replaces_the_canary(policy: CanaryPolicy) -> None:
    stage = releasing(policy)
    stage.update(web(3, policy))
    assert exposed(stage) == [1, 1, 1, 1]
    with pytest.raises(CallError, match="not ready yet"):
        promote(stage)
    wait(stage)
    assert set(running(stage)) == {1, 3}
    with pytest.raises(CallError, match="releasing revision 3, not 2"):
        promote(stage, 2)
    promote(stage, 3)
    wait(stage)
    stage.roll_back("web")
    wait(stage)
    assert running(stage) == [1, 1, 1, 1]


def test_deploy_after_the_switch_keeps_the_promoted_revision_live() -> None:
    stage = releasing(BLUE_GREEN)
    promote(stage)
    stage.update(web(3, BLUE_GREEN))
    assert exposed(stage) == [2, 2, 2, 2]
    wait(stage)
    abort(stage)
    wait(stage)
    assert running(stage) == [2, 2, 2, 2]


def test_restart_of_the_stable_spec_needs_no_promotion() -> None:
    stage = releasing()
    stage.update(web(1, force_update=1))
    wait(stage)
    assert (status_of(stage).state, running(stage)) == (UpdateState.COMPLETED, [3, 3, 3, 3])


def test_canary_without_capacity_is_rolled_back_and_evicts_nothing() -> None:
    stage = releasing(replicas=3, reservations=Resources(cpu_nano=6 * SECOND_NS))
    stable = healthy(stage, 1)
    wait(stage, 400)
    assert "did not become healthy within 300 s (no suitable node" in status_of(stage).reason
    assert (healthy(stage, 1), len(stable)) == (stable, 3)


def test_automatic_blue_green_with_one_replica_per_node() -> None:
    policy = replace(
        BLUE_GREEN, promote=CanaryPromotion.AUTO, on_no_evidence=NoEvidenceAction.PROMOTE
    )
    stage = releasing(policy, replicas=3, placement=Placement(max_replicas_per_node=1))
    wait(stage)
    result = status_of(stage).canary
    assert result is not None
    assert (result.phase, running(stage)) == (CanaryPhase.PROMOTED, [2, 2, 2])
    assert "only health was judged" in result.verdict


def test_port_change_that_would_cut_off_the_stable_tasks_is_rejected() -> None:
    stage = releasing()
    with pytest.raises(Rejected, match="changes the target port from 80 to 81"):
        stage.update(web(3, routes=(HttpRoute(host="shop.example.org", port=81),)))


@pytest.mark.parametrize("is_promoted", [True, False])
def test_stack_waits_for_the_decision_and_follows_it(is_promoted: bool) -> None:
    def releases() -> list[int]:
        return [stage.service(name).task_revision for name in ("api", "web", "front")]

    stage = cluster()
    for release in (1, 2):
        stage.deploy(shop(release))
        wait(stage, 7200)
    update = stage.stack().update
    assert update is not None
    assert (update.awaiting_promotion, releases()) == (("web",), [2, 2, 1])
    if is_promoted:
        promote(stage)
        wait(stage)
        assert (releases(), stage.stack().complete_revision) == ([2, 2, 2], 2)
        assert stage.stack().active_watch is not None
        stage.deploy(shop(1), rollback=True)
    else:
        abort(stage)
    wait(stage)
    assert (releases(), running(stage)) == ([1, 1, 1], [1, 1, 1, 1])


def test_failed_deploy_does_not_restore_a_canary_that_it_superseded() -> None:
    stage = cluster()
    stage.deploy(shop(1))
    wait(stage)
    stage.update(web(2))
    stage.deploy(shop(3))
    wait(stage)
    abort(stage)
    wait(stage)
    assert running(stage) == [1, 1, 1, 1]


def test_backup_can_stop_a_service_that_awaits_promotion() -> None:
    stage = cluster()
    for release in (1, 2):
        stage.deploy(StackSpec(name="shop", services=(db(1), web(release)), dependencies=ORDER))
        wait(stage)
    hold(stage, with_dependents=True)
    wait(stage, 3600)
    assert running(stage) == []
    finish(stage)
    wait(stage)
    assert (running(stage), stage.service().is_awaiting_promotion) == ([1, 1, 1, 1, 2], True)


def test_restoring_an_earlier_share_does_not_promote() -> None:
    stage = releasing()
    stage.update(web(2, replace(MANUAL, share=50)))
    stage.run()
    stage.roll_back("web", 2)
    wait(stage)
    assert (running(stage), len(buckets(stage))) == ([1, 1, 1, 1, 2], 5)


@pytest.mark.parametrize("seed", [*range(4), 170])
def test_random_operations_never_expose_an_unpromoted_revision(seed: int) -> None:
    rng = Random(seed)
    policy = rng.choice((BLUE_GREEN, replace(MANUAL, share=0)))
    stage, promoted = releasing(policy), {web(1).task.run.command}

    def command_of(revision: int) -> tuple[str, ...]:
        # A rollback assigns a new task revision if the original has left the history.
        spec = spec_of(stage.store.tables, stage.service().id, revision)
        assert spec is not None
        return spec.task.run.command

    def approve() -> None:
        promote(stage)
        promoted.add(stage.service().spec.task.run.command)

    def crash() -> None:
        if tasks := [
            t for t in stage.tasks() if is_serving(t) and stage.can_report(str(t.node_id))
        ]:
            stage.report(rng.choice(tasks), TaskState.FAILED)

    operations = (
        *(approve, approve, crash, stage.run, stage.run, stage.settle, stage.work),
        lambda: abort(stage),
        lambda: stage.roll_back("web"),
        lambda: stage.advance(rng.uniform(0, 20)),
        lambda: stage.update(web(rng.randint(1, 9), policy, replicas=rng.randint(1, 4))),
        lambda: stage.update(replace(stage.service().spec, replicas=rng.randint(0, 4))),
        lambda: stage.set_availability("w1", rng.choice(list(Availability))),
        lambda: stage.mark_down("w2"),
        lambda: stage.register("w2"),
    )
    for _ in range(80):
        with contextlib.suppress(CallError):
            rng.choice(operations)()
        assert set(map(command_of, exposed(stage))) <= promoted, stage.events()
    stage.register("w2")
    wait(stage)
    if status_of(stage).state.is_paused:
        stage.update(stage.service().spec)
        wait(stage)
    stage.update(web(10, policy))
    wait(stage)
    promote(stage)
    wait(stage)
    assert running(stage) == [stage.service().task_revision] * 4
