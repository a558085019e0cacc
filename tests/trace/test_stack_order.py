"""Traces of stacks whose services depend on each other and are rolled back together."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.planning import PlannedChange
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    FailureAction,
    Port,
    Resources,
    ServiceSpec,
    StackSpec,
    UpdatePolicy,
)
from skep.errors import CallError
from tests.trace.support.events import stage
from tests.trace.support.stacks import (
    after,
    commands,
    deploy_shop,
    end_migration,
    exists,
    job,
    migration,
    ordered_shop,
    run,
    service,
    stack_update,
)
from tests.trace.support.stage import Stage

__all__ = ["stage"]


def test_services_wait_for_their_dependencies(stage: Stage) -> None:
    stage.deploy(ordered_shop())
    assert not exists(stage, "migrate")
    assert not exists(stage, "web")
    stage.settle()
    stage.work()
    assert not exists(stage, "migrate")
    stage.run()
    assert migration(stage).status.state is TaskState.RUNNING
    assert not exists(stage, "web")
    stage.advance(3600.0)
    stage.run()
    assert not exists(stage, "web")
    end_migration(stage)
    assert commands(stage, "web") == {"1"}
    assert stack_update(stage).state is UpdateState.UPDATING
    stage.advance(1.0)
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert stage.stack().complete_revision == 1


def test_the_old_release_serves_until_the_migration_is_complete(stage: Stage) -> None:
    deploy_shop(stage)
    stage.deploy(ordered_shop(2))
    stage.run()
    stage.advance(600.0)
    stage.run()
    assert commands(stage, "web") == {"1"}
    end_migration(stage)
    stage.advance(60.0)
    stage.run()
    stage.advance(60.0)
    stage.run()
    assert commands(stage, "web") == {"2"}
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_failed_deploy_rolls_back_to_services_created_by_docker_clients(stage: Stage) -> None:
    for service_spec in ordered_shop().services:
        stage.create(service_spec, stack="shop")
    stage.run()
    end_migration(stage)
    stage.advance(60.0)
    stage.run()
    assert stage.stack().revision == 1
    stage.deploy(ordered_shop(2, db=2))
    stage.run()
    stage.advance(10.0)
    stage.run()
    assert commands(stage, "db") == {"2"}
    end_migration(stage, success=False)
    stage.advance(60.0)
    stage.run()
    assert (commands(stage, "web"), commands(stage, "db")) == ({"1"}, {"1"})
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED


def test_failed_migration_rolls_back_whole_stack(stage: Stage) -> None:
    deploy_shop(stage)
    stage.deploy(ordered_shop(2, db=2))
    stage.run()
    stage.advance(10.0)
    stage.run()
    assert commands(stage, "db") == {"2"}
    end_migration(stage, success=False)
    stage.advance(60.0)
    stage.run()
    assert commands(stage, "web") == {"1"}
    assert commands(stage, "db") == {"1"}
    update = stack_update(stage)
    assert update.state is UpdateState.ROLLBACK_COMPLETED
    assert update.failed == "migrate"
    assert "no such table" in update.reason
    assert stage.stack().spec == ordered_shop(1)
    assert stage.stack().revision == stage.stack().complete_revision == 3
    # The rollback did not run a migration.
    assert all(task.is_terminal for task in stage.tasks("migrate"))
    # The next deploy tries again.
    stage.deploy(ordered_shop(2))
    stage.run()
    end_migration(stage)
    stage.advance(60.0)
    stage.run()
    stage.advance(60.0)
    stage.run()
    assert commands(stage, "web") == {"2"}


def test_failed_first_deploy_keeps_running_services(stage: Stage) -> None:
    stage.deploy(ordered_shop())
    stage.run()
    end_migration(stage, success=False)
    assert stack_update(stage).state is UpdateState.PAUSED
    assert stack_update(stage).failed == "migrate"
    assert commands(stage, "db") == {"1"}
    assert not exists(stage, "web")
    stage.deploy(ordered_shop())
    stage.run()
    end_migration(stage)
    assert commands(stage, "web") == {"1"}
    assert stack_update(stage).state is UpdateState.UPDATING
    stage.advance(1.0)
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_minimum_uptime_of_a_new_service_includes_its_first_checks(stage: Stage) -> None:
    stage.start_bound_ns = 10 * SECOND_NS
    stage.deploy(StackSpec(name="shop", services=(service("web"),)))
    stage.settle()
    stage.work(lambda *_: TaskState.STARTING)
    stage.advance(0.7)
    stage.run()
    assert stack_update(stage).state is UpdateState.UPDATING
    stage.advance(0.3)
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_unchanged_deploy_does_not_rerun_job(stage: Stage) -> None:
    deploy_shop(stage)
    tasks = {task.id for task in stage.tasks("migrate")}
    before = stage.stack()
    assert stage.deploy(ordered_shop()) == before
    stage.run()
    assert {task.id for task in stage.tasks("migrate")} == tasks


def test_scaling_does_not_wait_for_dependencies(stage: Stage) -> None:
    deploy_shop(stage)
    spec = ordered_shop()
    services = tuple(
        replace(item, replicas=3) if item.name == "web" else item for item in spec.services
    )
    stage.fail("db.1")
    stage.deploy(replace(spec, services=services))
    stage.settle()
    assert stage.service("web").spec.replicas == 3


@pytest.mark.parametrize("db", [1, 2], ids=["never updated", "updated"])
def test_migration_waits_for_an_unchanged_database_that_is_down(stage: Stage, db: int) -> None:
    deploy_shop(stage)
    stage.deploy(ordered_shop(db=db))
    stage.run()
    stage.advance(60.0)
    stage.run()
    assert stack_update(stage).state is UpdateState.COMPLETED
    stage.fail("db.1")
    stage.deploy(ordered_shop(2, db=db))
    stage.settle()
    assert stage.service("migrate").revision == 1
    stage.advance(10.0)
    stage.run()
    assert stage.service("migrate").revision > 1


def test_a_second_deploy_waits_for_the_first(stage: Stage) -> None:
    stage.deploy(ordered_shop())
    stage.run()
    first = migration(stage)
    assert stage.deploy(ordered_shop()).revision == 1
    stage.run()
    assert migration(stage) == first
    end_migration(stage)
    assert commands(stage, "web") == {"1"}


@pytest.mark.parametrize("keep_on_failure", [False, True])
def test_failed_service_rolls_back_other_services(stage: Stage, keep_on_failure: bool) -> None:
    deploy_shop(stage)
    worker = service("worker", 1)
    stage.deploy(ordered_shop(1, worker))
    stage.run()
    stage.advance(60.0)
    stage.run()
    bad = replace(service("worker", 2), update=UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    stage.deploy(ordered_shop(2, bad, service("new")), keep_on_failure=keep_on_failure)

    def fail(task: Task, state: TaskState | None) -> TaskState | None:
        is_failure = task.service_name == "worker" and task.revision == 3
        return TaskState.FAILED if is_failure and state is TaskState.RUNNING else state

    for _ in range(40):
        stage.settle()
        stage.work(fail)
        stage.advance(1.0)
    if not keep_on_failure:
        for _ in range(20):
            stage.run()
            stage.advance(10.0)
    assert stack_update(stage).failed == "worker"
    assert commands(stage, "worker") == (set() if keep_on_failure else {"1"})
    if keep_on_failure:
        assert stack_update(stage).state is UpdateState.PAUSED
        assert exists(stage, "new")
        return
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert commands(stage, "web") == {"1"}
    assert not exists(stage, "new")


def test_optional_dependency_may_fail(stage: Stage) -> None:
    needs = after("web", "migrate", Condition.COMPLETED, is_required=False)
    stage.deploy(StackSpec(name="shop", services=(service("web"), job()), dependencies=(needs,)))
    stage.run()
    assert not exists(stage, "web")
    end_migration(stage, success=False)
    assert commands(stage, "web") == {"1"}


def test_deploy_waits_for_unhealthy_dependency_until_deadline(stage: Stage) -> None:
    deploy_shop(stage)
    stage.deploy(ordered_shop())

    def stall_db(task: Task, state: TaskState | None) -> TaskState | None:
        is_stalled = task.service_name == "db" and state is TaskState.RUNNING
        return None if is_stalled else state

    stage.fail("db.1")
    stage.deploy(ordered_shop(2))
    for _ in range(100):
        stage.settle()
        stage.work(stall_db)
        stage.advance(1.0)
    assert stack_update(stage).state is UpdateState.UPDATING
    assert not [task for task in stage.tasks("migrate") if not task.is_terminal]
    for _ in range(300):
        stage.settle()
        stage.work(stall_db)
        stage.advance(1.0)
    assert stack_update(stage).failed == "db"
    assert "not healthy after 300 s" in stack_update(stage).reason
    assert commands(stage, "web") == {"1"}


def test_dependents_restart_after_their_dependency(stage: Stage) -> None:
    needs = after("web", "db", Condition.HEALTHY, is_restarted=True)

    def stack_spec(release: int) -> StackSpec:
        services = (service("web", replicas=2), service("db", release))
        return StackSpec(name="shop", services=services, dependencies=(needs,))

    stage.deploy(stack_spec(1))
    stage.run()
    before = {task.id for task in stage.tasks("web")}
    stage.advance(60.0)
    stage.run()
    stage.deploy(stack_spec(2))
    for _ in range(10):
        stage.run()
        stage.advance(10.0)
    assert commands(stage, "db") == {"2"}
    serving = {t.id for t in stage.tasks("web") if t.status.state is TaskState.RUNNING}
    assert len(serving) == 2
    assert not serving & before
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_dependents_restart_when_dependency_is_updated_directly(stage: Stage) -> None:
    needs = after("web", "db", Condition.HEALTHY, is_restarted=True)
    services = (service("web", replicas=2), service("db"))
    stage.deploy(StackSpec(name="shop", services=services, dependencies=(needs,)))
    stage.run()
    before = {task.id for task in stage.tasks("web")}
    stage.advance(60.0)
    stage.update(service("db", 2))
    for _ in range(10):
        stage.run()
        stage.advance(10.0)
    serving = {t.id for t in stage.tasks("web") if t.status.state is TaskState.RUNNING}
    assert len(serving) == 2
    assert not serving & before
    # Scaling the dependency does not restart its dependents.
    stage.update(service("db", 2, replicas=2))
    for _ in range(5):
        stage.run()
        stage.advance(10.0)
    assert serving == {t.id for t in stage.tasks("web") if t.status.state is TaskState.RUNNING}


def test_a_rollback_runs_no_migration(stage: Stage) -> None:
    deploy_shop(stage)
    stage.deploy(ordered_shop(2))
    for _ in range(5):
        stage.run()
        stage.advance(10.0)
    end_migration(stage)
    for _ in range(10):
        stage.run()
        stage.advance(10.0)
    assert commands(stage, "web") == {"2"}
    stage.deploy(ordered_shop(1), rollback=True)
    for _ in range(10):
        stage.run()
        stage.advance(10.0)
    assert commands(stage, "web") == {"1"}
    assert all(task.is_terminal for task in stage.tasks("migrate"))
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_pruned_service_is_removed_last(stage: Stage) -> None:
    deploy_shop(stage)
    stage.deploy(ordered_shop(1, service("cache")))
    stage.run()
    stage.deploy(ordered_shop(2), prune=True)
    stage.run()
    assert commands(stage, "cache") == {"1"}
    end_migration(stage)
    for _ in range(10):
        stage.run()
        stage.advance(10.0)
    assert not exists(stage, "cache")


def test_a_pruned_service_stays_if_its_port_is_not_taken_over(stage: Stage) -> None:
    def publishing(name: str, port: int) -> ServiceSpec:
        return replace(service(name), ports=(Port(target=80, published=port),))

    stage.deploy(ordered_shop(1, publishing("cache", 8001)))
    stage.run()
    stage.deploy(ordered_shop(2, publishing("admin", 8002)), prune=True)
    assert not stage.service("cache").is_removing


def test_stack_is_removed_in_reverse_dependency_order(stage: Stage) -> None:
    deploy_shop(stage)
    stage.remove_stack()
    stage.settle()
    assert stage.service("web").is_removing
    assert not stage.service("db").is_removing
    with pytest.raises(CallError, match="still being removed"):
        stage.deploy(ordered_shop())
    stage.run()
    assert not exists(stage, "db")
    assert stage.store.tables.named(Stack, "shop") is None


def test_lost_node_does_not_block_stack_removal(stage: Stage) -> None:
    deploy_shop(stage)
    for task in stage.tasks("web"):
        if task.node_id is not None:
            stage.kill_node(task.node_id)
    stage.remove_stack()
    stage.run()
    assert stage.store.tables.named(Stack, "shop") is None


# Plans


def test_plan_matches_deploy(stage: Stage) -> None:
    first = stage.plan(ordered_shop())
    assert [item.name for item in first.services] == ["db", "migrate", "web"]
    assert [item.change for item in first.services] == [
        PlannedChange.CREATE,
        PlannedChange.RUN,
        PlannedChange.CREATE,
    ]
    assert first.services[2].waits_for == ("migrate",)
    assert stage.store.tables.named(Stack, "shop") is None
    deploy_shop(stage)
    unchanged = stage.plan(ordered_shop())
    assert not unchanged.is_changed
    assert {item.change for item in unchanged.services} == {PlannedChange.NONE}
    second = {item.name: item for item in stage.plan(ordered_shop(2), prune=True).services}
    assert second["db"].change is PlannedChange.NONE
    assert second["migrate"].change is PlannedChange.RUN
    assert second["migrate"].waits_for == ()
    assert second["web"].change is PlannedChange.REPLACE
    before = stage.store.tables.named(Stack, "shop")
    assert stage.deploy(ordered_shop()) == before


def test_plan_reports_unschedulable_tasks(stage: Stage) -> None:
    big = service("big", reservations=Resources(memory_bytes=5 << 30), replicas=4)
    [planned] = stage.plan(StackSpec(name="shop", services=(big,))).services
    nodes = stage.store.tables.count(Node)
    assert (planned.tasks, planned.unplaced) == (4, 4 - nodes)
    assert "resources" in planned.problem


def test_redeploying_rolled_back_spec_completes_stack_update(stage: Stage) -> None:
    stage.deploy(StackSpec(name="shop", services=(service("web"),)))
    stage.run()
    stage.advance(10)
    stage.deploy(StackSpec(name="shop", services=(service("web", 2),)))
    stage.settle()
    stage.work(lambda task, state: TaskState.FAILED if task.revision == 2 else state)
    for _ in range(3):
        stage.run()
        stage.advance(10)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    stage.deploy(StackSpec(name="shop", services=(service("web"),)))
    stage.run()
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert stack_update(stage).services == ()


def test_failed_run_does_not_fail_the_deploy_that_replaces_its_job(stage: Stage) -> None:
    deploy_shop(stage)
    stage.run_job("migrate")
    stage.run()
    end_migration(stage, success=False)
    stage.deploy(ordered_shop(2, db=2))
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert commands(stage, "web") == {"2"}


def test_broken_version_has_no_deadline_while_its_fix_waits(stage: Stage) -> None:
    def build(release: int) -> StackSpec:
        spec = ordered_shop(release, service("proxy", release))
        needs = (*spec.dependencies, after("proxy", "web", Condition.HEALTHY))
        return replace(spec, dependencies=needs)

    stage.deploy(build(1))
    run(stage)
    stage.fail("web.1")
    stage.deploy(build(2))
    stage.advance(3600.0)
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED


@pytest.mark.parametrize("crashes_again", [False, True])
def test_deadline_lets_a_task_end_its_restart_loop(stage: Stage, crashes_again: bool) -> None:
    web = service("web", update=UpdatePolicy(healthy_deadline_ns=20 * SECOND_NS))
    stage.deploy(StackSpec(name="shop", services=(web,)))
    run(stage, 60)
    stage.advance(600.0)
    for _ in range(4):
        run(stage, 60)
        stage.fail("web.1")
    stage.deploy(StackSpec(name="shop", services=(replace(web, replicas=2),)))
    run(stage, 60)
    assert stack_update(stage).state is UpdateState.UPDATING
    if crashes_again:
        stage.fail("web.1")
    run(stage, 2 if crashes_again else 60)
    state = stack_update(stage).state
    assert state.is_rollback if crashes_again else state is UpdateState.COMPLETED
