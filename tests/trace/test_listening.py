"""Traces of drains and deploys in which tasks without a check do not listen."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import OverrideScope
from skep.domain.rows.listening import Listening
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    ExposedPort,
    Port,
    RestartPolicy,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.explain.drains import drain_text
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.canaries import cluster
from tests.trace.support.members import override, set_status, start
from tests.trace.support.stacks import deploy, run, service, shop, stack_update
from tests.trace.support.stage import Stage, spec


def fail_first_successor(delay_s: int) -> tuple[Stage, Task]:
    """Drain a listening task's node until a successor has failed. The next one has not started."""
    restart = RestartPolicy(delay_ns=delay_s * SECOND_NS)
    stage = start(spec(exposed=(ExposedPort(target=80),), restart=restart), nodes=2)
    old = stage.task("web.1")
    set_status(stage, old, listening=Listening.YES)
    stage.set_availability(old.node_id or "", Availability.DRAIN)
    stage.settle()
    new = stage.task("web.1")
    set_status(stage, new, state=TaskState.STARTING, listening=Listening.AWAITED)
    stage.advance(301)
    set_status(stage, new, state=TaskState.FAILED)
    stage.advance(1)
    return stage, old


def test_change_to_the_node_does_not_end_the_wait() -> None:
    stage, old = fail_first_successor(3600)
    stage.label(old.node_id or "", rack="1")
    stage.advance(301)
    assert stage.tasks()[0].id == old.id
    assert stage.tasks()[0].is_wanted


@pytest.mark.parametrize("is_started", [False, True])
def test_force_ends_the_wait_as_advised(is_started: bool) -> None:
    stage, old = fail_first_successor(0)
    node, tasks = stage.node(old.node_id or ""), [t for t in stage.tasks() if not t.is_terminal]
    assert drain_text(node, tasks, tasks[:1], {}).endswith(f"drain --force {node.name}")
    if is_started:
        set_status(stage, tasks[-1], state=TaskState.STARTING, listening=Listening.AWAITED)
    override(stage, OverrideScope.NODE, node.name)
    stage.advance(301)
    assert not any(task.is_wanted for task in stage.tasks() if task.id == old.id)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(("open_ports", "target"), [((), 80), ((90,), 80), ((81, 90), 81)])
def test_new_target_of_a_published_port_must_listen(
    open_ports: tuple[int, ...], target: int, version: int
) -> None:
    stage, other = cluster(), Port(published=9090, target=90)
    deploy(stage, service("web", replicas=1, ports=(Port(published=8080, target=80), other)))
    set_status(stage, stage.task("web.1"), listening=Listening.YES, open_ports=(80, 90))
    stage.deploy(
        shop(service("web", version, replicas=1, ports=(Port(published=8080, target=81), other)))
    )
    stage.run()
    listening = Listening.YES if open_ports else Listening.WAIVED
    set_status(stage, stage.task("web.1"), listening=listening, open_ports=open_ports)
    run(stage)
    stage.advance(301)
    run(stage)
    assert stage.service().spec.ports[0].target == target


def test_task_that_a_tolerated_failure_leaves_behind_keeps_its_old_target() -> None:
    stage, policy = cluster(), UpdatePolicy(order=UpdateOrder.START_FIRST, max_failure_ratio=0.5)
    old, new = (
        service("web", n, replicas=2, update=policy, ports=(Port(published=8080, target=80 + n),))
        for n in (1, 2)
    )
    deploy(stage, old)
    for task in stage.tasks():
        set_status(stage, task, listening=Listening.YES, open_ports=(81,))
    stage.deploy(shop(new))
    for _ in range(10):
        stage.advance(60)
        while stage.work(lambda t, state: None if (t.slot, t.revision) == (2, 2) else state):
            stage.settle()
    assert stack_update(stage).state is UpdateState.COMPLETED, stack_update(stage).message
    assert sorted(task.revision for task in stage.tasks() if task.status.is_up) == [1, 2]


def test_port_that_was_added_to_running_tasks_must_listen_on_a_new_target() -> None:
    def publish(*targets: int) -> ServiceSpec:
        return service(
            "web", ports=tuple(Port(published=8080 + i, target=n) for i, n in enumerate(targets))
        )

    stage = cluster()
    deploy(stage, publish(90))
    deploy(stage, publish(90, 80))
    set_status(stage, stage.task("web.1"), listening=Listening.YES, open_ports=(80, 90))
    stage.update(publish(90, 81))
    run(stage)
    assert not service_view(stage.store.tables, stage.service()).is_converged
    stage.roll_back("web")
    run(stage)
    assert service_view(stage.store.tables, stage.service()).is_converged
