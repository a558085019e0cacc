"""Traces of tasks that wait for their dependencies after a power cut."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.outages import NodeOutage, OutageStage
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import Placement, RestartPolicy, ServiceMode, ServiceSpec
from skep.explain.advice import as_advice
from skep.explain.instances import describe_wait
from skep.explain.slots import diagnose_slot
from skep.manager.api.control.core import lifecycle
from skep.manager.orchestration.dispatcher.core.outages import record_outages
from tests.trace.support.events import assert_events, stage
from tests.trace.support.one_shot import init
from tests.trace.support.stacks import (
    after,
    count_running,
    deploy,
    deploy_shop,
    job,
    request,
    run,
    scale,
    service,
    shop,
)
from tests.trace.support.stage import Stage

__all__ = ["stage"]

ONE_ATTEMPT = RestartPolicy(max_attempts=1)
DEADLINE_S = 300


def on(node: str) -> Placement:
    return Placement(constraints=(f"node.id=={node}",))


def start_shop(stage: Stage, db_node: str = "n2", **dependency: Any) -> None:
    """Run "web" on n1, from where it can fail over to n3."""
    web = service("web", restart=ONE_ATTEMPT, placement=Placement(constraints=("node.id!=n2",)))
    needs = after("web", "db", **{"condition": Condition.HEALTHY, **dependency})
    deploy(stage, web, service("db", placement=on(db_node)), dependencies=(needs,))
    stage.register("n3")
    stage.events()


def power_cycle(stage: Stage, *nodes: str) -> None:
    """Restart nodes without the managers declaring them lost."""
    for node in nodes:
        for task in stage.store.tables.tasks_of_node(node):
            if (status := stage.status(task)).state in (TaskState.STARTING, TaskState.RUNNING):
                stage.workers[NodeId(node)].statuses[task.id] = replace(
                    status,
                    state=TaskState.FAILED,
                    is_exit_unobserved=True,
                    counter=status.counter + 1,
                )


def report_exits(stage: Stage) -> None:
    stage.work(lambda task, state: None)
    stage.settle()


def wait_of(stage: Stage, slot: str = "web.1") -> str:
    return str(describe_wait(stage.task(slot)))


def is_started(task: Task) -> bool:
    return task.desired_state is DesiredState.RUNNING and not task.is_terminal


def test_application_starts_after_its_database(stage: Stage) -> None:
    start_shop(stage, "n1")
    power_cycle(stage, "n1")
    report_exits(stage)
    run(stage, 20, stalled=("db",))
    nodes = {node.id: node for node in map(stage.node, stage.workers)}
    problem = diagnose_slot(stage.tasks(), stage.service(), nodes, stage.clock.wall())
    assert problem is not None
    assert problem[0].endswith("its dependency db, for at most 5 min (x-healthy-deadline)")
    assert "skep why service/db" in as_advice(problem[1]).render()
    stage.events()
    run(stage, 4)
    assert_events(
        stage,
        """
        50.0 db.1b running
        52.0 web.1b to run
        52.0 web.1b running
        """,
    )
    assert (stage.task("web.1").attempt, wait_of(stage)) == (0, "")


def test_power_cuts_use_no_restart_attempts(stage: Stage) -> None:
    start_shop(stage, "n1")
    stage.fail("web.1")
    run(stage)
    for _ in range(3):
        power_cycle(stage, "n1", "n3")
        run(stage)
        assert (count_running(stage, "web"), stage.task("web.1").attempt) == (1, 1)
    stage.fail("web.1")
    run(stage)
    assert count_running(stage, "web") == 0


@pytest.mark.parametrize("condition", [Condition.STARTED, Condition.HEALTHY])
@pytest.mark.parametrize("silent_ns", [None, 4 * SECOND_NS])
def test_status_from_before_the_cut_meets_no_condition(
    stage: Stage, condition: Condition, silent_ns: int | None
) -> None:
    start_shop(stage, condition=condition)
    stage.silent_ns["n2"] = silent_ns
    power_cycle(stage, "n1")
    run(stage)
    assert wait_of(stage) == "waiting for its dependency db"
    del stage.silent_ns["n2"]
    run(stage, 4)
    assert count_running(stage, "web") == 1


def test_status_is_not_trusted_before_the_engine_responds(stage: Stage) -> None:
    start_shop(stage)
    engine = stage.service("db").spec.task.engine
    outage = NodeOutage(component=engine, stage=OutageStage.BRIEF, reason="starting")
    stage.store.commit(lambda tx: record_outages(tx, NodeId("n2"), [outage]))
    power_cycle(stage, "n1")
    run(stage)
    assert wait_of(stage)


@pytest.mark.parametrize("condition", [Condition.STARTED, Condition.HEALTHY])
def test_starting_dependency_meets_only_service_started(stage: Stage, condition: Condition) -> None:
    start_shop(stage, "n1", condition=condition)
    power_cycle(stage, "n1")
    report_exits(stage)
    run(stage, stalled=("db",))
    stage.report(stage.task("db.1"), TaskState.STARTING)
    run(stage, stalled=("db",))
    assert is_started(stage.task("web.1")) is (condition is Condition.STARTED)


def test_wait_for_a_lost_node_is_bounded_across_leaders(stage: Stage) -> None:
    start_shop(stage)
    stage.kill_node("n2")
    stage.kill_node("n1")
    for _ in range(2):
        run(stage, DEADLINE_S // 2 - 2)
        stage.lead()
    assert (stage.task("web.1").node_id, wait_of(stage)) == ("n3", "waiting for its dependency db")
    run(stage, 8)
    assert (stage.task("web.1").is_available, wait_of(stage)) == (True, "")


def test_waiting_task_that_is_moved_keeps_waiting(stage: Stage) -> None:
    start_shop(stage)
    stage.kill_node("n2")
    stage.kill_node("n1")
    run(stage)
    stage.register("n1")
    stage.set_availability("n3", Availability.DRAIN)
    run(stage)
    assert (stage.task("web.1").node_id, wait_of(stage)) == ("n1", "waiting for its dependency db")


def test_failover_with_a_healthy_database_takes_no_extra_step(stage: Stage) -> None:
    start_shop(stage)
    stage.kill_node("n1")
    stage.run()
    assert "30.0 web.1b created, to be running" in stage.events()
    assert stage.task("web.1").is_available


def test_ordinary_restart_does_not_wait(stage: Stage) -> None:
    start_shop(stage)
    stage.kill_node("n2")
    stage.fail("web.1")
    run(stage, 10)
    assert count_running(stage, "web") == 1


def test_task_that_a_shutdown_has_stopped_waits(stage: Stage) -> None:
    start_shop(stage, "n1")
    for slot in ("web.1", "db.1"):
        stage.fail(slot, cause=Cause(code=ProblemCode.INTERRUPTED))
    run(stage, stalled=("db",))
    assert wait_of(stage)


@pytest.mark.parametrize("kind", ["optional", "stopped", "scaled to zero", "removed"])
def test_dependency_that_need_not_run_does_not_block(stage: Stage, kind: str) -> None:
    start_shop(stage, is_required=kind != "optional")
    stage.kill_node("n2")
    if kind == "stopped":
        request(stage, lifecycle.stop_stack, "db")
    elif kind == "scaled to zero":
        scale(stage, 0, "db")
    elif kind == "removed":
        stage.remove("db")
    stage.settle()
    stage.kill_node("n1")
    stage.run()
    assert stage.task("web.1").is_available


def test_completed_job_stands_for_its_dependencies(stage: Stage) -> None:
    deploy_shop(stage)
    power_cycle(stage, "n1", "n2")
    report_exits(stage)
    run(stage, stalled=("db",))
    assert {wait_of(stage, slot) for slot in ("web.1", "web.2")} == {
        "waiting for its dependency db"
    }
    run(stage)
    assert (count_running(stage, "web"), len(stage.tasks("migrate"))) == (2, 1)


def test_completed_one_shot_service_does_not_block_or_run_again(stage: Stage) -> None:
    needs = (after("web", "init", Condition.STARTED),)
    stage.deploy(shop(service("web"), init(), dependencies=needs))
    stage.run()
    stage.fail("init.1", TaskState.COMPLETE)
    run(stage)
    power_cycle(stage, "n1", "n2")
    run(stage, 10)
    assert (count_running(stage, "web"), len(stage.tasks("init"))) == (1, 1)


def test_interrupted_job_waits(stage: Stage) -> None:
    migrate = replace(job(), task=replace(job().task, restart=ONE_ATTEMPT))
    needs = (after("migrate", "db", Condition.HEALTHY),)
    stage.deploy(shop(migrate, service("db"), dependencies=needs))
    run(stage, stalled=("migrate",))
    stage.run()
    power_cycle(stage, "n1", "n2")
    report_exits(stage)
    run(stage, stalled=("db",))
    assert wait_of(stage, "migrate.0")
    run(stage)
    assert stage.task("migrate.0").status.state is TaskState.COMPLETE


@pytest.mark.parametrize("mode", [ServiceMode.REPLICATED, ServiceMode.GLOBAL])
def test_chain_starts_in_order(stage: Stage, mode: ServiceMode) -> None:
    specs: tuple[ServiceSpec, ...] = (service("web", mode=mode), service("api"), service("db"))
    needs: tuple[Dependency, ...] = (
        after("web", "api", Condition.HEALTHY),
        after("api", "db", Condition.HEALTHY),
    )
    deploy(stage, *specs, dependencies=needs)
    power_cycle(stage, "n1", "n2")
    report_exits(stage)
    for stalled, started in (("db", {"db"}), ("api", {"db", "api"}), ("", {"db", "api", "web"})):
        run(stage, stalled=(stalled,))
        tasks = stage.store.tables.all(Task)
        assert {task.service_name for task in tasks if is_started(task)} == started
