"""An automatic rollback never starts an older version on data that a newer one may have written."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.files import CreateConfigRequest, CreateSecretRequest
from skep.domain.releases import with_steps
from skep.domain.rows.objects import Config, Secret, Service
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import PartialRollback, UpdateState
from skep.domain.spec.hooks import Hook
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    FailureAction,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    StackSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind, SecretSpec
from skep.domain.stackstatus import evaluate
from skep.domain.tasktext import reveal
from skep.errors import CallError
from skep.explain.stack_diagnosis import explain
from skep.explain.stacks import status_line
from skep.manager.workloads.resources.core import files
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import stage
from tests.trace.support.stacks import (
    CRASHING,
    DATA,
    OPT_IN,
    START_FIRST,
    UNPULLABLE,
    after,
    commands,
    db,
    deploy,
    exists,
    job,
    rollback_target,
    run,
    service,
    shop,
    specified,
    stack_update,
    workers,
)
from tests.trace.support.stage import Stage

__all__ = ["stage"]


def fail_web(stage: Stage) -> None:
    """Fail the update of web, and run only the managers until the rollback has started."""
    stage.fail("web.1")
    stage.settle()
    assert stack_update(stage).failed == "web"


def partial(stage: Stage) -> PartialRollback:
    summary = stack_update(stage).partial
    assert summary is not None
    assert current_revision(stage).partial == summary
    return summary


def current_revision(stage: Stage) -> StackRevision:
    return revisions_of(stage.store.tables, stage.stack())[0]


@pytest.fixture
def running(stage: Stage) -> Stage:
    """Return a stage with a stack that runs version 1 of db and web."""
    deploy(stage, db(1), service("web"))
    return stage


# Which services keep the new version


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"replicas": 2},
        {"update": START_FIRST},
        {"update": UpdatePolicy(failure_action=FailureAction.CONTINUE)},
        {"mounts": (Mount(kind=MountKind.BIND, source="/srv/pg", target="/data"),)},
    ],
    ids=["volume", "replicas", "start-first", "continue", "bind"],
)
def test_a_broken_web_leaves_the_database_upgraded(stage: Stage, changes: dict[str, Any]) -> None:
    deploy(stage, db(1, **changes), service("web"))
    needs = (after("web", "db", Condition.HEALTHY),)
    stage.deploy(shop(db(2, **changes), service("web", CRASHING), dependencies=needs))
    for _ in range(15):
        run(stage, 2)
        stage.lead()
    assert (commands(stage, "db"), commands(stage, "web")) == ({"2"}, {"1"})
    assert specified(stage) == {"db": 2, "web": 1}
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert (partial(stage).services, partial(stage).failed) == (("db",), ())
    assert (
        "db stays on its new version because it has writable storage" in stack_update(stage).message
    )


@pytest.mark.parametrize(
    "changes",
    [
        {"update": OPT_IN},
        {"mounts": (replace(DATA, is_read_only=True),)},
        {"mounts": (Mount(kind=MountKind.BIND, source="/var/run/docker.sock", target="/s"),)},
        {"mounts": ()},
    ],
    ids=["opted-in", "read-only", "socket", "storage-removed"],
)
def test_a_version_that_cannot_write_or_opts_in_is_rolled_back(
    running: Stage, changes: dict[str, Any]
) -> None:
    needs = (after("web", "db", Condition.HEALTHY),)
    deploy(running, db(2, **changes), service("web", CRASHING), dependencies=needs)
    assert commands(running, "db") == {"1"}
    assert running.stack().spec == shop(db(1), service("web"))
    assert stack_update(running).partial is None


def test_a_failed_database_that_opts_in_is_rolled_back(running: Stage) -> None:
    deploy(running, db(CRASHING, update=OPT_IN), service("web", 2))
    assert (commands(running, "db"), commands(running, "web")) == ({"1"}, {"1"})
    assert stack_update(running).partial is None


@pytest.mark.parametrize("policy", [UpdatePolicy(), START_FIRST])
def test_a_version_that_never_started_is_rolled_back(running: Stage, policy: UpdatePolicy) -> None:
    deploy(running, db(UNPULLABLE, update=policy), service("web", 2))
    assert specified(running) == {"db": 1, "web": 1}
    assert stack_update(running).state is UpdateState.ROLLBACK_COMPLETED
    assert stack_update(running).partial is None


def test_a_restart_with_a_dependency_is_not_a_new_version(running: Stage) -> None:
    needs = (
        after("db", "cache", Condition.HEALTHY, is_restarted=True),
        after("web", "db", Condition.HEALTHY),
    )
    deploy(running, db(1), service("web"), service("cache"), dependencies=needs)
    deploy(running, db(1), service("web", CRASHING), service("cache", 2), dependencies=needs)
    assert running.service("db").revision > 1
    assert stack_update(running).state is UpdateState.ROLLBACK_COMPLETED
    assert stack_update(running).partial is None


def test_new_service_with_storage_is_retained(stage: Stage) -> None:
    deploy(stage, service("web"))
    deploy(stage, service("web", CRASHING), db(2), service("cache"))
    assert specified(stage) == {"web": 1, "db": 2}
    assert commands(stage, "db") == {"2"}
    assert not exists(stage, "cache")


def test_job_with_storage_is_retained_and_not_rerun(stage: Stage) -> None:
    needs = (after("web", "migrate", Condition.COMPLETED),)
    deploy(stage, job(1, mounts=(DATA,)), service("web"), dependencies=needs)
    deploy(stage, job(2, mounts=(DATA,)), service("web", CRASHING), dependencies=needs)
    assert specified(stage) == {"migrate": 2, "web": 1}
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    runs = stage.service("migrate").job
    deploy(stage, job(2, mounts=(DATA,)), service("web", 2), dependencies=needs)
    assert commands(stage, "web") == {"2"}
    assert stage.service("migrate").job == runs


@pytest.mark.parametrize(("step", "expected"), [(2, 2), (CRASHING, 1)])
def test_pre_start_jobs_are_retained_or_rolled_back_with_their_service(
    stage: Stage, step: int, expected: int
) -> None:
    def release(version: int, web: int) -> StackSpec:
        hook = Hook(command=("migrate", str(version)))
        needs = (after("web", "db", Condition.HEALTHY),)
        return with_steps(
            shop(db(min(version, 2), pre_start=(hook,)), service("web", web), dependencies=needs)
        )

    stage.deploy(release(1, 1))
    run(stage)
    stage.deploy(release(step, CRASHING))
    run(stage)
    assert specified(stage) == {"db": expected, "db-pre-start-1": expected, "web": 1}
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert "pre-start" not in (stack_update(stage).partial or PartialRollback()).message


# What counts as having started


def test_a_task_that_is_only_prepared_is_canceled(running: Stage) -> None:
    running.deploy(shop(db(2), service("web", 2)))
    running.settle()
    running.report(running.task("db.1"), TaskState.READY)
    running.settle()
    waiting = running.task("db.1")
    assert waiting.desired_state is DesiredState.READY
    fail_web(running)
    run(running)
    assert commands(running, "db") == {"1"}
    assert all(task.healthy_at_ns is None for task in running.tasks("db") if task.revision == 2)
    assert stack_update(running).state is UpdateState.ROLLBACK_COMPLETED


@pytest.mark.parametrize("is_lost", [False, True])
def test_task_allowed_to_start_counts_before_it_is_reported(running: Stage, is_lost: bool) -> None:
    running.deploy(shop(db(2), service("web", 2)))
    while running.task("db.1").revision == 1 or running.task("db.1").desired_state is not (
        DesiredState.RUNNING
    ):
        running.work(workers(running, stalled=["web"]))
        running.settle()
    task = running.task("db.1")
    assert task.status.state is TaskState.READY
    assert task.node_id not in (None, running.task("web.1").node_id)
    if is_lost:
        running.mark_down(str(task.node_id))
        running.settle()
    fail_web(running)
    assert specified(running) == {"db": 2, "web": 1}


def test_a_pending_task_cannot_be_placed_after_the_rollback(running: Stage) -> None:
    nowhere = Placement(constraints=("node.labels.disk == ssd",))
    running.deploy(shop(db(2, update=START_FIRST, placement=nowhere), service("web", 2)))
    running.settle()
    pending = running.task("db.1")
    assert (pending.node_id, pending.desired_state) == (None, DesiredState.RUNNING)
    running.fail("web.1")
    while not stack_update(running).failed:
        running.step("stacks") or running.step("orchestrator")
    # The orchestrator has not seen the rollback yet.
    assert running.task("db.1").is_terminal
    run(running)
    assert commands(running, "db") == {"1"}


def test_a_start_is_remembered_after_its_task_is_deleted(running: Stage) -> None:
    running.deploy(shop(db(2), service("web", 2)))
    run(running, 4, stalled=["web"])
    assert commands(running, "db") == {"2"}
    running.update(db(2, replicas=0))
    run(running, 2, stalled=["web"])
    assert not running.tasks("db")
    running.lead()
    fail_web(running)
    assert specified(running) == {"db": 2, "web": 1}


def test_a_start_from_before_a_manual_rollback_does_not_count(running: Stage) -> None:
    deploy(running, db(2), service("web"))
    running.deploy(shop(db(1), service("web")), rollback=True)
    run(running)
    running.deploy(shop(db(2), service("web", 2)))
    running.settle()
    fail_web(running)
    assert specified(running) == {"db": 1, "web": 1}


@pytest.mark.parametrize("third", [2, UNPULLABLE])
def test_rollback_stops_at_version_started_by_unfinished_deploy(running: Stage, third: int) -> None:
    running.deploy(shop(db(2), service("web", CRASHING)), keep_on_failure=True)
    run(running)
    assert stack_update(running).state is UpdateState.PAUSED
    deploy(running, db(third), service("web", CRASHING if third == 2 else 3))
    assert specified(running) == {"db": 2, "web": 1}
    assert commands(running, "db") == {"2"}
    assert stack_update(running).state is UpdateState.ROLLBACK_COMPLETED


def test_a_deploy_that_interrupts_the_rollback_keeps_the_new_version(running: Stage) -> None:
    running.deploy(shop(db(2), service("web", 2)))
    run(running, 2, stalled=["web"])
    fail_web(running)
    assert stack_update(running).state is UpdateState.ROLLBACK_STARTED
    deploy(running, db(2), service("web", CRASHING))
    assert specified(running) == {"db": 2, "web": 1}


def test_a_single_service_does_not_roll_back_past_a_version_that_wrote(stage: Stage) -> None:
    stage.create(db(1))
    run(stage)
    stage.update(db(2))
    run(stage, 2)
    assert commands(stage, "db") == {"2"}
    # Without storage, the default failure action is rollback. Version 2 is still being monitored.
    stage.update(db(CRASHING, mounts=()))
    run(stage)
    assert commands(stage, "db") == {"2"}


def test_a_volume_of_the_new_image_prevents_the_default_rollback(stage: Stage) -> None:
    stage.create(db(1, mounts=()))
    run(stage)
    stage.update(db(2, mounts=()))
    run(stage, 2)
    task = stage.task("db.1")
    stage.store.commit(lambda tx: tx.update(replace(task, volumes=(("/data", "anonymous"),))))
    stage.fail("db.1")
    stage.settle()
    status = stage.service("db").update
    assert status is not None
    assert status.state is UpdateState.PAUSED
    assert "the new version has started with writable storage" in status.message


@pytest.mark.parametrize(
    ("policy", "state"),
    [
        (UpdatePolicy(), UpdateState.PAUSED),
        (START_FIRST, UpdateState.PAUSED),
        (OPT_IN, UpdateState.ROLLBACK_COMPLETED),
    ],
)
def test_a_service_of_a_docker_stack_rolls_back_only_on_request(
    stage: Stage, policy: UpdatePolicy, state: UpdateState
) -> None:
    stage.create(db(1), stack="shop")
    run(stage)
    stage.update(db(CRASHING, update=policy))
    run(stage)
    status = stage.service("db").update
    assert status is not None
    assert status.state is state


# The retained service fails


def test_a_failed_database_is_reported_down_and_the_rest_rolls_back(running: Stage) -> None:
    deploy(running, db(CRASHING), service("web", 2))
    assert specified(running) == {"db": CRASHING, "web": 1}
    assert stack_update(running).state is UpdateState.ROLLBACK_COMPLETED
    assert reveal(stack_update(running).message).endswith("; db went down")
    assert (partial(running).failed, partial(running).rollback_to) == (("db",), 1)
    tables = running.store.tables
    view = evaluate(running.stack(), [service_view(tables, row) for row in tables.all(Service)])
    assert status_line(view)[0] == "bad"
    finding = explain(view, ()).findings[1]
    assert finding.message.endswith("db went down")
    assert finding.advice.endswith("skep rollback -p shop --to 1")
    # A retry fails the same way, and still points to the revision that worked.
    deploy(running, db(CRASHING), service("web", 2))
    assert stack_update(running).state is UpdateState.ROLLBACK_COMPLETED
    assert (partial(running).failed, partial(running).rollback_to) == (("db",), 1)


def test_with_nothing_to_restore_the_update_pauses(running: Stage) -> None:
    deploy(running, db(CRASHING), service("web"))
    assert stack_update(running).state is UpdateState.PAUSED
    assert "db went down" in stack_update(running).message
    assert (running.stack().revision, running.stack().complete_revision) == (2, 1)
    assert partial(running).rollback_to == 1
    deploy(running, db(3), service("web"))
    assert stack_update(running).state is UpdateState.COMPLETED


def test_a_database_with_a_serving_replica_is_not_reported_down(stage: Stage) -> None:
    deploy(stage, db(1, replicas=2))
    deploy(stage, db(CRASHING, replicas=2))
    assert reveal(stack_update(stage).message).endswith("db failed, with 1 task still running")


def test_the_rollback_waits_for_a_retained_service_and_reports_its_failure(running: Stage) -> None:
    running.deploy(shop(db(2), service("web", 2)))
    run(running, 2, stalled=["web"])
    fail_web(running)
    assert (stack_update(running).state, partial(running).failed) == (
        UpdateState.ROLLBACK_STARTED,
        (),
    )
    running.fail("db.1")
    run(running)
    assert stack_update(running).state is UpdateState.ROLLBACK_COMPLETED
    assert partial(running).failed == ("db",)
    assert "; db went down: " in stack_update(running).message


# Resources that the retained version needs


def test_configs_secrets_and_networks_of_retained_version_are_kept(running: Stage) -> None:
    config = CreateConfigRequest(
        request_id="r", spec=ConfigSpec(name="conf", data=b"2"), stack="shop", versioned=True
    )
    secret = CreateSecretRequest(
        request_id="r", spec=SecretSpec(name="key", data=b"2"), stack="shop", versioned=True
    )
    running.store.commit(lambda tx: files.create_config(tx, config, running.env.ids.new_id))
    running.store.commit(lambda tx: files.create_secret(tx, secret, running.env.ids.new_id))
    new_db = db(
        2,
        configs=(FileReference(name="conf"),),
        secrets=(FileReference(name="key"),),
        networks=(NetworkUse(network="back"),),
    )
    new_web = service("web", CRASHING, networks=(NetworkUse(network="front"),))
    needs = (after("web", "db", Condition.HEALTHY),)
    networks = (NetworkSpec(name="back"), NetworkSpec(name="front"))
    deploy(running, new_db, new_web, networks=networks, dependencies=needs, prune=True)
    assert running.stack().spec.networks == (NetworkSpec(name="back"),)
    assert running.network("front") is None
    assert running.store.tables.named(Config, "conf") is not None
    assert running.store.tables.named(Secret, "key") is not None
    running.fail("db.1")
    run(running)
    assert commands(running, "db") == {"2"}
    assert specified(running) == {"db": 2, "web": 1}


def expect_pause(stage: Stage, obstacle: str) -> None:
    """Check that the release has paused, and that only the failed service has been rolled back."""
    assert stack_update(stage).state is UpdateState.PAUSED
    assert f"not rolled back because {obstacle}" in stack_update(stage).message
    assert stage.service("web").is_rolled_back
    assert commands(stage, "web") == {"1"}


def test_reversed_dependencies_do_not_form_a_cycle(stage: Stage) -> None:
    def needs(name: str, on: str) -> tuple[Dependency, ...]:
        return (after(name, on, Condition.STARTED), after("web", name, Condition.HEALTHY))

    deploy(stage, db(1), service("api"), service("web"), dependencies=needs("api", "db"))
    new = (db(2), service("api", 2), service("web", CRASHING))
    deploy(stage, *new, dependencies=needs("db", "api"))
    expect_pause(stage, "the stack would be invalid")


def test_port_is_not_taken_back_from_a_retained_service(stage: Stage) -> None:
    port = (Port(target=5432, published=5432),)
    needs = (after("web", "db", Condition.HEALTHY),)
    deploy(stage, db(1), service("proxy", ports=port), service("web"))
    deploy(
        stage, service("proxy", 2), db(2, ports=port), service("web", CRASHING), dependencies=needs
    )
    expect_pause(stage, "db has taken over the traffic of proxy")


@pytest.mark.parametrize("ports", [(), (Port(target=5432, published=5432),)])
def test_renamed_database_is_not_restored_under_old_name(
    stage: Stage, ports: tuple[Port, ...]
) -> None:
    deploy(stage, db(1, ports=ports), service("web"))
    needs = (after("web", "postgres", Condition.HEALTHY),)
    new = (db(2, "postgres", ports=ports), service("web", CRASHING))
    deploy(stage, *new, dependencies=needs, prune=True)
    expect_pause(stage, "postgres has taken over the")
    assert commands(stage, "postgres") == {"2"}
    assert not exists(stage, "db")
    with pytest.raises(CallError, match="earlier version of db on data"):
        roll_back(stage, 1)


def test_a_renamed_database_keeps_the_volume_of_its_image(stage: Stage) -> None:
    deploy(stage, db(1, mounts=()), service("web"))
    task = stage.task("db.1")
    status = replace(task.status, volumes=(("/data", "a" * 64),))
    stage.store.commit(lambda tx: tx.update(replace(task, status=status)))
    stage.settle()
    needs = (after("web", "postgres", Condition.HEALTHY),)
    new = (db(2, "postgres", mounts=()), service("web", CRASHING))
    deploy(stage, *new, dependencies=needs, prune=True)
    expect_pause(stage, "postgres has taken over the")
    assert stage.task("postgres.1").volumes == status.volumes
    assert not exists(stage, "db")
    with pytest.raises(CallError, match="earlier version of db on data"):
        roll_back(stage, 1)


def test_a_failed_rename_restores_the_version_that_last_wrote(stage: Stage) -> None:
    ports = (Port(target=5432, published=5432),)
    deploy(stage, db(1, ports=ports))
    stage.update(db(2, ports=ports))
    run(stage)
    stage.deploy(shop(db(UNPULLABLE, "postgres", ports=ports)), prune=True)
    run(stage, 360)
    assert specified(stage) == {"db": 2}
    assert commands(stage, "db") == {"2"}


# After a partial rollback


def roll_back(stage: Stage, number: int, *, force: bool = False) -> None:
    rows = revisions_of(stage.store.tables, stage.stack())
    spec = next(row.spec for row in rows if row.number == number)
    stage.deploy(spec, rollback=True, prune=True, keep_on_failure=True, reject_downgrade=not force)
    run(stage)


@pytest.fixture
def mixed(running: Stage) -> Stage:
    """Return a stage after a partial rollback, with version 2 of db and version 1 of web."""
    needs = (after("web", "db", Condition.HEALTHY),)
    deploy(running, db(2), service("web", CRASHING), dependencies=needs)
    return running


def test_the_next_deploy_leaves_the_database_running(mixed: Stage) -> None:
    task = mixed.task("db.1")
    deploy(mixed, db(2), service("web", CRASHING))
    assert specified(mixed) == {"db": 2, "web": 1}
    assert stack_update(mixed).partial is None
    deploy(mixed, db(2), service("web", 2))
    assert stack_update(mixed).state is UpdateState.COMPLETED
    assert mixed.task("db.1") == task


def test_a_manual_rollback_needs_confirmation(mixed: Stage) -> None:
    assert rollback_target(mixed) == 1
    before = mixed.stack()
    with pytest.raises(CallError) as rejected:
        roll_back(mixed, 1)
    assert rejected.value.details == {"downgrades": "db"}
    assert mixed.stack() == before
    roll_back(mixed, 1, force=True)
    assert commands(mixed, "db") == {"1"}


def test_a_manual_rollback_that_downgrades_nothing_needs_no_confirmation(running: Stage) -> None:
    deploy(running, db(1, replicas=2, update=START_FIRST), service("web", 2))
    roll_back(running, 1)
    running.deploy(shop(db(UNPULLABLE), service("web", 3)), keep_on_failure=True)
    run(running)
    roll_back(running, 1)
    assert specified(running) == {"db": 1, "web": 1}


def test_plan_reports_rollback_behavior_of_each_service(mixed: Stage) -> None:
    def flagged(spec: StackSpec, flag: str) -> list[str]:
        return [row.name for row in mixed.plan(spec).services if getattr(row, flag)]

    assert flagged(shop(db(3), service("web", 3)), "is_retained_on_failure") == ["db"]
    assert not flagged(shop(db(3, update=OPT_IN)), "is_retained_on_failure")
    assert not flagged(shop(db(2, replicas=0)), "is_retained_on_failure")
    first = replace(shop(db(1, "other", mounts=(replace(DATA, source="other"),))), name="other")
    assert not flagged(first, "is_retained_on_failure")
    assert flagged(shop(db(1), service("web")), "was_retained") == ["db"]


def test_keep_overrides_the_failure_action_of_a_service(stage: Stage) -> None:
    deploy(stage, service("web", update=OPT_IN))
    stage.deploy(shop(service("web", CRASHING, update=OPT_IN)), keep_on_failure=True)
    run(stage)
    assert stack_update(stage).state is UpdateState.PAUSED
    assert specified(stage) == {"web": CRASHING}
    deploy(stage, service("web", update=OPT_IN))
    assert stack_update(stage).state is UpdateState.COMPLETED
