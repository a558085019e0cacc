"""What an unready task holds up, and how it is reported, against an in-process manager."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.options.docker import service_from_docker, service_to_docker
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import DisruptionBudget, UpdateOrder
from skep.explain.transitions import describe_task
from skep.manager.api.dockerapi.core import container_state
from skep.manager.server.adapters.metrics import service_task_metrics
from skep.ui.core.viewmodels import display_state
from tests.support.inprocess.agents import Hold
from tests.support.inprocess.cluster import InProcessCluster
from tests.support.inprocess.shell import Shell

pytestmark = pytest.mark.slow


DB = """
services:
  db:
    image: db:{db}
    x-ready: is-ready
    deploy: {{replicas: 2, update_config: {{monitor: 0s}}}}
"""
WEB = """
  web:
    image: web
    depends_on: {{db: {{condition: {condition}}}}}
"""
OUTPUT = "not ready: no quorum"


def deploy(shell: Shell, text: str = DB, options: str = "", **values: object) -> int:
    path = shell.file(text.format(**{"db": 1, **values}))
    return shell.skep(f"stack deploy shop -c {path} {options}")


def fail_check(cluster: InProcessCluster, task: Task, message: str = "no quorum") -> Task:
    is_starting = task.status.state is TaskState.STARTING
    return cluster.report(
        task,
        is_ready=False,
        awaits_readiness=is_starting,
        reason=TaskReason.NOT_READY,
        message=message,
    )


def desired(cluster: InProcessCluster) -> list[Task]:
    return [task for task in cluster.tasks("shop_db") if task.is_wanted]


@pytest.mark.parametrize("was_ready", [False, True])
def test_every_view_reports_not_ready(shell: Shell, was_ready: bool) -> None:
    cluster = shell.cluster
    if not was_ready:
        shell.skep("node ls")
        cluster.agents.script("shop_db", Hold(TaskState.STARTING), slot=1)
    deploy(shell, options="--detach")
    before = cluster.task("shop_db.1")
    task = fail_check(cluster, before)
    cluster.report(cluster.task("shop_db.2"), is_leader=True)
    for command, texts in {
        "service ps shop_db": ("(not ready)", OUTPUT, "Running (leader)"),
        "why service/shop_db": ("(no quorum); it keeps running", "shop_db.2 is the leader"),
        "stack services shop": (f"shop_db.1: {OUTPUT}",),
        "service ls": ("1/2", "Not ready"),
    }.items():
        shell.skep(command)
        assert all(text in shell.out for text in texts), (command, shell.out, shell.err)
        assert "unhealthy" not in shell.out
    rows = shell.rows("service ps shop_db")
    assert [(row["healthy"], row["ready"], row["leader"]) for row in rows] == [
        (True, False, False),
        (True, True, True),
    ]
    assert display_state(task) == "unready"
    assert describe_task(before, task) == [OUTPUT]
    metrics = service_task_metrics(cluster.all(Service), cluster.all(Task))
    assert [metric.samples[0].value for metric in metrics] == [2, 1, 1]


def test_docker_api_reports_an_unready_container_as_starting(shell: Shell) -> None:
    assert deploy(shell) == 0, shell.err
    cluster = shell.cluster
    task = cluster.task("shop_db.1")
    assert container_state.health_status(cluster.tables, task) == "healthy"
    assert container_state.health_status(cluster.tables, fail_check(cluster, task)) == "starting"


def test_docker_api_update_preserves_what_docker_cannot_express(shell: Shell) -> None:
    deploy(shell)
    spec = shell.cluster.service("shop_db").spec
    task = replace(spec.task, run=replace(spec.task.run, leader=spec.task.run.ready))
    spec = replace(spec, task=task, has_members=True, disruption_budget=DisruptionBudget())
    data = service_to_docker(spec)
    data["TaskTemplate"]["ContainerSpec"] |= {"Image": "db:2", "Healthcheck": {"Test": ["NONE"]}}
    new = service_from_docker(data, current=spec)
    assert new.task.run.image == "db:2"
    assert (new.task.run.ready, new.task.run.leader) == (task.run.ready, task.run.leader)
    assert (new.has_members, new.disruption_budget) == (True, DisruptionBudget())


def test_redeploy_does_not_succeed_while_a_task_is_not_ready(shell: Shell) -> None:
    deploy(shell)
    assert deploy(shell, db=2) == 0, shell.err
    tasks = desired(shell.cluster)
    fail_check(shell.cluster, tasks[0])
    assert deploy(shell, db=2) != 0
    assert OUTPUT in shell.err
    assert [task.id for task in desired(shell.cluster)] == [task.id for task in tasks]


@pytest.mark.parametrize(("condition", "waits"), [("healthy", True), ("started", False)])
def test_only_service_healthy_waits_for_an_updated_dependency_to_be_ready(
    shell: Shell, condition: str, waits: bool
) -> None:
    cluster = shell.cluster
    deploy(shell)
    deploy(shell, db=2)
    tasks = [fail_check(cluster, task) for task in desired(cluster)]
    deploy(shell, DB + WEB, "--detach", db=2, condition=f"service_{condition}")
    assert len(cluster.all(Service)) == (1 if waits else 2)
    cluster.report(tasks[0], is_ready=True)
    cluster.wait_until(lambda: len(cluster.all(Service)) == 2)


def test_update_is_start_first_and_fails_if_the_new_task_stays_unready(shell: Shell) -> None:
    cluster = shell.cluster
    deploy(shell)
    old = {task.id for task in desired(cluster)}
    cluster.agents.script("shop_db", Hold(TaskState.STARTING), revision=2)
    shell.skep("service update shop_db --image db:2 --detach")
    (new,) = (task for task in desired(cluster) if task.id not in old)
    update = cluster.service("shop_db").update
    assert update is not None
    assert update.policy.order is UpdateOrder.START_FIRST
    fail_check(cluster, new)
    cluster.advance(400)
    update = cluster.service("shop_db").update
    assert update is not None
    assert update.state is UpdateState.ROLLBACK_COMPLETED
    assert "did not become ready" in update.message
    assert {task.id for task in desired(cluster)} == old


def test_changing_output_does_not_postpone_the_deadline(shell: Shell) -> None:
    cluster = shell.cluster
    deploy(shell)
    shell.skep("service update shop_db --image db:2 --update-delay 1h --detach")
    (new,) = (task for task in desired(cluster) if task.revision == 2)
    for number in range(4):
        fail_check(cluster, new, f"{OUTPUT} {number}")
        cluster.advance(100)
    assert new.id not in {task.id for task in desired(cluster)}


def test_tasks_that_have_never_been_ready_are_killed_in_turn(shell: Shell) -> None:
    cluster = shell.cluster
    shell.skep("node ls")
    cluster.agents.script("shop_db", Hold(TaskState.STARTING))
    deploy(shell, options="--detach")
    first, second = (
        cluster.report(
            fail_check(cluster, task), is_healthy=False, reason=TaskReason.UNHEALTHY, message="hung"
        )
        for task in desired(cluster)
    )
    assert first.kill_delay_ns == 0
    assert second.kill_delay_ns
    assert display_state(second) == "unhealthy"
    for command, text in (("ps", "(unhealthy)"), ("why", "killed one at a time")):
        shell.skep(f"{command} shop_db")
        assert text in " ".join(shell.out.split())
        assert "not ready" not in shell.out


def test_flags_change_the_safe_to_stop_check_without_replacing_tasks(shell: Shell) -> None:
    assert deploy(shell) == 0
    update = "service update shop_db"
    assert shell.skep(f"{update} --safe-to-stop-interval 5s") == 2
    assert shell.skep(f"{update} --no-safe-to-stop --safe-to-stop-tcp 80") == 2
    assert shell.skep(f"{update} --safe-to-stop-tcp 80") == 0
    service = shell.cluster.service("shop_db")
    check = service.spec.task.run.safe_to_stop
    assert (check and check.test, service.task_revision) == (("TCP", "80"), 1)
    assert shell.skep(f"{update} --no-safe-to-stop") == 0
    assert shell.cluster.service("shop_db").spec.task.run.safe_to_stop is None
