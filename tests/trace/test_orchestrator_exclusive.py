"""Traces of exclusive services.

A slot's next task starts only when the previous one is known to have stopped, however long that
takes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ServiceSpec, UpdateOrder, UpdatePolicy
from skep.errors import CallError
from skep.manager.orchestration.dispatcher.core.liveness import mark_fenced_tasks
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.events import assert_events, stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]


def exclusive(**changes: Any) -> ServiceSpec:
    """Return a spec whose tasks stop 10 s after losing the leader, with a 10 s grace period."""
    return spec(stop_after_disconnect_ns=10 * SECOND_NS, **changes)


def silent_for(stage: Stage, node: str, seconds: float) -> None:
    """Mark the tasks that must have stopped after a node has been silent for this long."""
    stage.store.commit(lambda tx: mark_fenced_tasks(tx, NodeId(node), seconds, 100))


def start_service(stage: Stage, service_spec: ServiceSpec) -> None:
    stage.create(service_spec)
    stage.run()
    stage.events()


def test_lost_task_is_replaced_after_fencing(stage: Stage) -> None:
    start_service(stage, exclusive())
    stage.mark_down("n1")
    stage.run()
    stage.advance(3600.0)
    silent_for(stage, "n1", 25.0)
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 web.1b created, to be ready
        0.0 web.1b assigned to n2
        0.0 web.1b ready
        """,
    )
    silent_for(stage, "n1", 25.1)
    stage.run()
    assert_events(
        stage,
        """
        3600.0 web.1a orphaned (stopped by node n1 after it lost contact with the leader)
        3600.0 web.1a to stop
        3600.0 web.1b to run
        3600.0 web.1b running
        """,
    )


def test_lost_task_is_kept_if_node_returns_in_time(stage: Stage) -> None:
    start_service(stage, exclusive())
    stage.mark_down("n1")
    stage.run()
    stage.register("n1")
    stage.run()
    assert [task.node_id for task in stage.tasks()] == ["n1"]


@pytest.mark.parametrize("order", UpdateOrder)
def test_an_update_waits_for_a_lost_task(stage: Stage, order: UpdateOrder) -> None:
    start_service(stage, exclusive(image="v1", update=UpdatePolicy(order=order)))
    stage.mark_down("n1")
    stage.run()
    stage.update(exclusive(image="v2", update=UpdatePolicy(order=order)))
    stage.run()
    stage.advance(60.0)
    stage.run()
    assert "running" not in stage.events()
    silent_for(stage, "n1", 26.0)
    stage.run()
    assert stage.events().endswith("running")


def test_scaling_down_and_up_waits_for_a_lost_task(stage: Stage) -> None:
    start_service(stage, exclusive())
    stage.mark_down("n1")
    stage.run()
    stage.update(exclusive(replicas=0))
    stage.run()
    stage.update(exclusive())
    stage.run()
    stage.update(exclusive(image="v2"))
    stage.run()
    stage.advance(60.0)
    assert "running" not in stage.events()
    silent_for(stage, "n1", 26.0)
    stage.run()
    assert stage.events().endswith("running")


def test_service_name_is_released_after_lost_task_is_fenced(stage: Stage) -> None:
    start_service(stage, exclusive())
    stage.mark_down("n1")
    stage.run()
    stage.remove("web")
    stage.run()
    with pytest.raises(CallError, match="still being removed"):
        stage.create(exclusive())
    silent_for(stage, "n1", 26.0)
    stage.run()
    stage.create(exclusive())


def test_node_can_be_removed_after_lost_task_is_fenced(stage: Stage) -> None:
    start_service(stage, exclusive())
    stage.mark_down("n1")
    stage.run()
    with pytest.raises(CallError, match=r"may still be running exclusive task web\.1"):
        stage.remove_node("n1")
    silent_for(stage, "n1", 26.0)
    stage.remove_node("n1")


def test_drained_task_stops_when_replacement_is_ready(stage: Stage) -> None:
    start_service(stage, exclusive())
    stage.set_availability("n1", Availability.DRAIN)
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is set to drain
        0.0 web.1b created, to be ready
        0.0 web.1b assigned to n2
        0.0 web.1b ready
        0.0 web.1a to stop
        0.0 web.1a shutdown
        0.0 web.1b to run
        0.0 web.1b running
        """,
    )


@pytest.mark.parametrize(
    ("before", "after"), [(exclusive, exclusive), (exclusive, spec), (spec, exclusive)]
)
def test_update_is_stop_first_regardless_of_order(
    stage: Stage, before: Callable[..., ServiceSpec], after: Callable[..., ServiceSpec]
) -> None:
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST)
    start_service(stage, before(image="v1", update=policy))
    stage.update(after(image="v2", update=policy))
    stage.run()
    events = stage.events()
    assert events.index("web.1a shutdown") < events.index("web.1b running")


def test_task_keeps_running_if_node_of_ready_replacement_is_lost(stage: Stage) -> None:
    start_service(stage, exclusive())
    stage.set_availability("n1", Availability.DRAIN)
    stage.settle()
    new = stage.task("web.1")
    assert new.node_id == "n2"
    stage.report(new, TaskState.READY)
    stage.mark_down("n2")
    stage.settle()
    assert [task.node_id for task in stage.tasks() if is_running(task)] == ["n1"]
