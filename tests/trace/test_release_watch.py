"""Traces of the watch that follows a release, and of the history that releases leave behind."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, ClusterId, replace
from skep.domain.messages.control import RollbackServiceRequest, RunJobRequest
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Cluster
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.rows.users import Quota, User
from skep.domain.spec.hooks import Hook
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    FailureAction,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdatePolicy,
)
from skep.errors import Rejected
from skep.manager.api.control.core.jobs import run_job
from skep.manager.api.control.core.services import rollback_service
from skep.manager.database.store.core.restore import build_restored_database
from skep.manager.database.store.core.snapshot import snapshot_chunks
from skep.manager.database.store.core.timeline import record_jump
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.stack_revisions import (
    TEXT_LIMIT,
    list_stack_history,
    revisions_of,
)
from skep.manager.workloads.stacks.core.oneoffs import start_one_off
from tests.trace.support import users
from tests.trace.support.events import stage
from tests.trace.support.one_shot import init
from tests.trace.support.stacks import (
    CRASHING,
    after,
    crash,
    db,
    deploy,
    exists,
    job,
    rollback_target,
    run,
    service,
    shop,
    stack_update,
)
from tests.trace.support.stage import Stage
from tests.trace.support.users import ANNA

__all__ = ["stage"]

NEEDS_DB = (after("web", "db", Condition.HEALTHY),)


def version(stage: Stage, name: str = "web") -> int:
    run_spec = stage.service(name).spec.task.run
    return int((run_spec.command or run_spec.args)[1])


def history(stage: Stage) -> tuple[StackRevision, ...]:
    tables, stack = stage.store.tables, stage.stack()
    return list_stack_history(tables, stack, revisions_of(tables, stack))


def outcomes(stage: Stage) -> str:
    return " ".join(row.outcome.value for row in reversed(history(stage)) if row.outcome)


def roll_back(stage: Stage, to: int | None = None) -> int | None:
    """Roll back like a client, and return the version of web, or None if there is no target."""
    undo_from = 0 if to else stage.stack().revision
    to = to or rollback_target(stage)
    if to is None:
        return None
    spec = next(row.spec for row in history(stage) if row.number == to)
    stage.deploy(
        spec, prune=True, rollback=True, keep_on_failure=True, rollback_to=to, undo_from=undo_from
    )
    run(stage)
    return version(stage)


def release(stage: Stage, *others: ServiceSpec, web: Any = None, **changes: Any) -> None:
    """Deploy version 1 and then version 2 of web."""
    for number in (1, 2):
        deploy(stage, service("web", number, **(web or {})), *others, **changes)
    assert stack_update(stage).state is UpdateState.COMPLETED


# The watch


@pytest.mark.parametrize("history_limit", [0, 5])
def test_crash_loop_rolls_back_the_whole_release(stage: Stage, history_limit: int) -> None:
    cluster = Cluster(id="cluster", task_history_limit=history_limit)
    stage.store.commit(lambda tx: tx.create(cluster))
    deploy(stage, service("web"), service("api"), service("old"))
    deploy(stage, service("web", 2), service("api", 2), service("new"), prune=True)
    assert stage.service("web").update.state is UpdateState.COMPLETED  # type: ignore[union-attr]
    assert not exists(stage, "old")
    crash(stage)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert [version(stage, name) for name in ("web", "api", "old")] == [1, 1, 1]
    assert not exists(stage, "new")
    assert outcomes(stage) == "superseded rolled_back current"
    assert "web.1 is in a crash loop" in history(stage)[1].failure
    crash(stage)
    assert stage.stack().revision == 3


def test_watch_survives_leader_changes(stage: Stage) -> None:
    release(stage)
    for _ in range(3):
        stage.fail("web.1")
        run(stage, 8)
        stage.lead()
    run(stage)
    assert version(stage) == 1


def test_isolated_crashes_are_not_a_loop(stage: Stage) -> None:
    release(stage, web={"replicas": 3})
    for slot in ("web.1", "web.2", "web.3"):
        stage.fail(slot)
    run(stage)
    crash(stage, times=1)
    assert version(stage) == 2
    assert stage.stack().active_watch is not None


def test_loop_that_exhausts_the_restart_policy_counts(stage: Stage) -> None:
    release(stage, web={"restart": RestartPolicy(max_attempts=1)})
    crash(stage, times=2)
    assert version(stage) == 1


def test_failure_ratio_is_tolerated(stage: Stage) -> None:
    release(stage, web={"replicas": 2, "update": UpdatePolicy(max_failure_ratio=0.5)})
    crash(stage)
    assert version(stage) == 2
    crash(stage, "web.2")
    assert version(stage) == 1


@pytest.mark.parametrize(("ports", "expected"), [((), 2), ((Port(target=80),), 1)])
def test_exit_code_0_counts_only_for_servers(stage: Stage, ports: Any, expected: int) -> None:
    release(stage, web={"ports": ports})
    crash(stage, state=TaskState.COMPLETE)
    assert version(stage) == expected


def test_engine_restarts_are_not_crashes(stage: Stage) -> None:
    release(stage)
    crash(stage, cause=Cause(code=ProblemCode.INTERRUPTED))
    assert version(stage) == 2


def test_unchanged_service_is_not_watched(stage: Stage) -> None:
    release(stage, service("api"))
    crash(stage, "api.1")
    assert version(stage) == 2


@pytest.mark.parametrize("watch_ns", [0, 20 * SECOND_NS, None])
def test_watch_ends(stage: Stage, watch_ns: int | None) -> None:
    release(stage, watch_ns=watch_ns)
    run(stage, 600 if watch_ns is None else 20)
    assert stage.stack().active_watch is None
    crash(stage)
    assert version(stage) == 2


@pytest.mark.parametrize("is_deploy", [False, True])
def test_watch_drops_only_the_services_that_change_again(stage: Stage, is_deploy: bool) -> None:
    for number in (1, 2):
        deploy(stage, service("web", number), service("api", number))
    if is_deploy:
        deploy(stage, service("web", 2), service("api", 3))
    else:
        stage.update(service("api", 3))
        run(stage)
    crash(stage)
    assert (version(stage), version(stage, "api")) == (1, 3)


def test_service_update_ends_the_watch_but_a_restart_does_not(stage: Stage) -> None:
    release(stage)
    spec = stage.service("web").spec
    stage.update(replace(spec, task=replace(spec.task, force_update=1)))
    run(stage)
    assert stage.stack().active_watch is not None
    stage.update(service("web", 3))
    run(stage)
    assert stage.stack().active_watch is None


@pytest.mark.parametrize("is_declared", [True, False])
def test_crashes_during_an_outage_of_a_dependency_are_ignored(
    stage: Stage, is_declared: bool
) -> None:
    env = () if is_declared else (("DATABASE_URL", "postgres://app@db:5432/shop"),)
    release(stage, service("db"), web={"env": env}, dependencies=NEEDS_DB if is_declared else ())
    stage.fail("db.1")
    crash(stage, stalled=["db"])
    run(stage, 10)
    crash(stage, times=2)
    assert version(stage) == 2
    crash(stage, times=2)
    assert version(stage) == 1


@pytest.mark.parametrize("case", ["alias", "changed", "other stack"])
def test_undeclared_dependency_excuses_crashes(stage: Stage, case: str) -> None:
    back = NetworkUse(network="back")
    host = "postgres" if case == "alias" else "db"
    for number in (1, 2):
        web = service("web", number, env=(("DB_HOST", host),), networks=(back,))
        uses = (replace(back, aliases=("postgres",)),)
        database = service("db", number if case == "changed" else 1, networks=uses)
        others = () if case == "other stack" else (database,)
        deploy(stage, web, *others, networks=(NetworkSpec(name="back"),))
        if not others and number == 1:
            stage.deploy(StackSpec(name="data", services=(database,)))
            run(stage)
    stage.update(replace(stage.service("db").spec, replicas=0))
    crash(stage)
    assert version(stage) == 2
    stage.update(replace(stage.service("db").spec, replicas=1))
    run(stage, 60)
    crash(stage)
    assert version(stage) == 1


def test_outage_that_is_detected_after_the_crashes_excuses_them(stage: Stage) -> None:
    release(stage, service("db"), dependencies=NEEDS_DB)
    for _ in range(3):
        stage.fail("web.1")
        run(stage, 8)
    assert stage.stack().watch.suspect == "web"  # type: ignore[union-attr]
    stage.fail("db.1")
    run(stage, 200)
    assert version(stage) == 2


def test_crashes_on_a_node_that_goes_down_are_ignored(stage: Stage) -> None:
    release(stage, web={"placement": Placement(constraints=("node.hostname == n1",))})
    for _ in range(3):
        stage.fail("web.1")
        run(stage, 8)
    stage.mark_down("n1")
    run(stage, 4)
    stage.register("n1")
    run(stage, 60)
    assert version(stage) == 2


def test_release_with_a_migration_is_paused_instead(stage: Stage) -> None:
    for number in (1, 2):
        deploy(stage, service("web", number), job(number))
    crash(stage)
    assert (stack_update(stage).state, version(stage)) == (UpdateState.PAUSED, 2)
    assert "not rolled back because the release ran migrate" in stack_update(stage).reason
    assert outcomes(stage) == "superseded failed"
    # The rollback of a failed fix does not go back past the migration either.
    deploy(stage, service("web", CRASHING), job(2))
    assert (stack_update(stage).state, version(stage)) == (UpdateState.ROLLBACK_COMPLETED, 2)


@pytest.mark.parametrize(("is_run", "expected"), [(False, 1), (True, 2)])
def test_unchanged_job_is_a_migration_only_if_it_is_run(
    stage: Stage, is_run: bool, expected: int
) -> None:
    release(stage, job())
    if is_run:
        stage.run_job("migrate")
    crash(stage)
    assert version(stage) == expected


@pytest.mark.parametrize("history_limit", [0, 5])
def test_slow_one_shot_service_is_a_migration(stage: Stage, history_limit: int) -> None:
    cluster = Cluster(id="cluster", task_history_limit=history_limit)
    stage.store.commit(lambda tx: tx.create(cluster))
    for number in (1, 2):
        deploy(stage, service("web", number), init(number))
    stage.fail("init.1", state=TaskState.COMPLETE)
    run(stage)
    assert not stage.service("init").done_revision
    crash(stage)
    assert (version(stage), version(stage, "init")) == (2, 2)
    assert "the release ran init" in stack_update(stage).reason


def test_service_that_never_exits_is_not_a_migration(stage: Stage) -> None:
    for number in (1, 2):
        deploy(stage, service("web", number), init(number))
    crash(stage)
    assert version(stage) == 1


def test_per_replica_hook_is_a_migration(stage: Stage) -> None:
    hooks = (Hook(command=("migrate",), is_per_replica=True),)
    for number in (1, 2):
        deploy(stage, with_value(service("web", number), "task.run.pre_start", hooks))
    crash(stage)
    assert version(stage) == 2
    assert "the pre_start hook of web" in stack_update(stage).reason


def test_one_off_run_is_a_migration_even_after_its_removal(stage: Stage) -> None:
    release(stage)
    request = StartOneOffRequest(request_id="1", ref="web", spec=OneOffSpec(command=("migrate",)))
    stage.store.commit(lambda tx: start_one_off(tx, request, lambda: "run"))
    stage.store.commit(lambda tx: mark_removed(tx, stage.service("web-run-run")))
    run(stage)
    assert not exists(stage, "web-run-run")
    crash(stage)
    assert version(stage) == 2
    assert "'skep run web'" in stack_update(stage).reason


def test_manual_run_of_a_job_is_a_migration(stage: Stage) -> None:
    migrate = replace(job(), schedule=Schedule(cron="", manual=True))
    for number in (1, 2):
        deploy(stage, service("web", number), migrate)
    stage.store.commit(lambda tx: run_job(tx, RunJobRequest(request_id="1", ref="migrate")))
    run(stage)
    crash(stage)
    assert version(stage) == 2
    assert "the release ran migrate" in stack_update(stage).reason


def test_paused_release_is_watched_again_after_a_redeploy(stage: Stage) -> None:
    web = {"update": UpdatePolicy(failure_action=FailureAction.PAUSE)}
    release(stage, web=web)
    for _ in range(2):
        crash(stage)
        assert (stack_update(stage).state, outcomes(stage)) == (
            UpdateState.PAUSED,
            "superseded failed",
        )
        deploy(stage, service("web", 2, **web))
        assert outcomes(stage) == "superseded current"


def test_continue_only_reports(stage: Stage) -> None:
    release(stage, web={"update": UpdatePolicy(failure_action=FailureAction.CONTINUE)})
    crash(stage)
    assert (stack_update(stage).state, outcomes(stage)) == (
        UpdateState.COMPLETED,
        "superseded current",
    )
    assert "crash loop" in history(stage)[0].failure


def test_first_deploy_only_reports(stage: Stage) -> None:
    deploy(stage, service("web"))
    crash(stage)
    assert (stack_update(stage).state, outcomes(stage)) == (UpdateState.COMPLETED, "current")
    assert "crash loop" in history(stage)[0].failure


def test_manual_rollback_is_not_watched(stage: Stage) -> None:
    release(stage)
    assert roll_back(stage) == 1
    crash(stage)
    assert version(stage) == 1


def test_release_is_not_rolled_back_to_a_failed_revision(stage: Stage) -> None:
    release(stage, web={"update": UpdatePolicy(failure_action=FailureAction.PAUSE)})
    crash(stage)
    deploy(stage, service("web", 3))
    crash(stage)
    assert version(stage) == 3
    assert "revision 2 failed too" in stack_update(stage).reason


@pytest.mark.parametrize(("slot", "web_version"), [("web.1", 1), ("db.1", 1)])
def test_service_with_storage_stays_on_its_new_version(
    stage: Stage, slot: str, web_version: int
) -> None:
    for number in (1, 2):
        deploy(stage, service("web", number), db(number))
    crash(stage, slot)
    assert (version(stage), version(stage, "db")) == (web_version, 2)
    assert rollback_target(stage) == 1


def test_release_that_pruned_a_network_is_paused_instead(stage: Stage) -> None:
    web = service("web", networks=(NetworkUse(network="back"),))
    deploy(stage, web, networks=(NetworkSpec(name="back"),))
    deploy(stage, service("web", 2), prune=True)
    crash(stage)
    assert (stack_update(stage).state, version(stage)) == (UpdateState.PAUSED, 2)
    assert "network 'back'" in stack_update(stage).reason


@pytest.mark.parametrize("change", ["none", "removed", "quota", "pruned", "pruned job"])
def test_rollback_needs_the_permissions_of_the_author(stage: Stage, change: str) -> None:
    first: tuple[ServiceSpec, ...] = (users.app("web", replicas=3),)
    if change == "pruned":
        first = (users.app("web"), users.app("big", replicas=3))
    elif change == "pruned job":
        big = users.app("big", replicas=3, mode=ServiceMode.REPLICATED_JOB)
        first = (users.app("web"), replace(big, schedule=Schedule(cron="@daily")))
    for specs in (first, (users.app("web", 2),)):
        users.deploy(stage, ANNA, shop(*specs), prune=True)
        run(stage)
    if change == "removed":
        stage.store.commit(lambda tx: tx.remove(User, "anna"))
    elif change != "none":
        stage.store.commit(lambda tx: tx.update(replace(ANNA, quota=Quota(tasks=2))))
    crash(stage)
    is_denied = change != "none"
    assert version(stage) == (2 if is_denied else 1)
    assert ("its rollback is not allowed" in stack_update(stage).reason) is is_denied
    assert ("deployer anna", "AutomaticRollback", is_denied) in users.audited(stage)


# The history


def test_revision_records_its_author_message_and_commit(stage: Stage) -> None:
    options = {"message": "Fix\n\x1b[2Jlogin\u202e " + "x" * 900, "git_commit": "ab" * 20}
    users.deploy(stage, ANNA, shop(users.app("web")), is_dirty=True, **options)
    run(stage)
    deploy(stage, users.app("web", 2))
    roll_back(stage)
    restored, _, first = history(stage)
    assert (first.author, first.git_commit, first.is_dirty) == ("deployer anna", "ab" * 20, True)
    assert first.message.startswith("Fix [2Jlogin xxx")
    assert len(first.message) <= TEXT_LIMIT
    assert (restored.restores, restored.git_commit, restored.message) == (1, "ab" * 20, "")
    with pytest.raises(Rejected, match="git_commit"):
        stage.deploy(shop(service("web")), git_commit="main\n")


def test_repeated_rollbacks_go_further_back(stage: Stage) -> None:
    for number in (1, 2, 3):
        deploy(stage, service("web", number))
    assert [roll_back(stage) for _ in range(3)] == [2, 1, None]
    assert outcomes(stage) == "superseded rolled_back rolled_back superseded current"
    assert roll_back(stage, to=3) == 3
    assert outcomes(stage).endswith("superseded current")


def test_rollback_skips_a_release_that_was_rolled_back_automatically(stage: Stage) -> None:
    for number in (1, 2, CRASHING):
        deploy(stage, service("web", number))
    assert outcomes(stage) == "superseded superseded rolled_back current"
    assert [roll_back(stage) for _ in range(2)] == [1, None]


def test_rollback_skips_abandoned_releases_after_another_deploy(stage: Stage) -> None:
    for number in (1, 2, 3):
        deploy(stage, service("web", number), preserve_replicas=("web",))
    stage.update(replace(stage.service("web").spec, replicas=2))
    assert roll_back(stage) == 2
    stage.deploy(shop(service("web", CRASHING)), keep_on_failure=True)
    run(stage)
    assert outcomes(stage).endswith("rolled_back superseded failed")
    deploy(stage, service("web", 4))
    assert [roll_back(stage) for _ in range(3)] == [2, 1, None]


def test_watch_restores_a_service_that_was_rolled_back_by_hand(stage: Stage) -> None:
    release(stage)
    stage.roll_back("web")
    run(stage)
    deploy(stage, service("web", 3))
    crash(stage)
    assert version(stage) == 1


def test_rollback_skips_a_release_whose_service_was_rolled_back(stage: Stage) -> None:
    release(stage)
    request = RollbackServiceRequest(request_id="1", ref="web")
    stage.store.commit(lambda tx: rollback_service(tx, request))
    run(stage)
    deploy(stage, service("web", 3))
    assert roll_back(stage) == 1


def jump_clock(stage: Stage) -> None:
    expected_ns = stage.store.wall_ns
    stage.clock.wall_offset_s += 3600
    stage.store.commit(lambda tx: record_jump(tx, expected_ns))
    stage.lead()


def test_clock_jumps_shorten_neither_a_watch_nor_its_confirmation(stage: Stage) -> None:
    release(stage, web={"restart": RestartPolicy(max_attempts=1)})
    jump_clock(stage)
    for seconds in (20, 2):
        stage.fail("web.1")
        run(stage, seconds)
    jump_clock(stage)
    run(stage, 4)
    assert version(stage) == 2
    run(stage, 12)
    assert version(stage) == 1


def test_restoring_the_cluster_ends_a_watch(stage: Stage) -> None:
    release(stage)
    old, restored = stage.store.database, Stage(1)
    restored.load(snapshot_chunks(build_restored_database(old, ClusterId("c2"), 64, old.wall_ns)))
    restored.settle()
    assert restored.stack().active_watch is None
