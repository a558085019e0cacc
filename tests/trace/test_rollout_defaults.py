"""Traces of updates whose policy has no order or failure action."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    DOCKER,
    PROCESS,
    FailureAction,
    HealthCheck,
    Resources,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from tests.trace.support.events import assert_events, running, status_of
from tests.trace.support.stage import Stage, spec

GIB = 1 << 30
START, STOP = UpdateOrder.START_FIRST, UpdateOrder.STOP_FIRST
ROLLBACK, PAUSE = FailureAction.ROLLBACK, FailureAction.PAUSE
VOLUME = Mount(kind=MountKind.VOLUME, source="data", target="/data")


def web(image: str, **changes: Any) -> ServiceSpec:
    """A service in containers, with a health check and nothing said of its updates."""
    health = HealthCheck(test=("CMD", "probe"))
    return spec(**{"image": image, "engine": DOCKER, "health": health, **changes})


def big(image: str, **changes: Any) -> ServiceSpec:
    """The same, but a node has no room for two of its tasks."""
    return web(image, reservations=Resources(memory_bytes=5 * GIB), **changes)


def cluster(nodes: int = 1) -> Stage:
    stage = Stage()
    for number in range(nodes):
        stage.register(f"n{number + 1}")
    return stage


def test_a_release_starts_before_the_old_one_stops_by_default() -> None:
    stage = cluster()
    stage.create(web("v1"))
    stage.run()
    stage.events()
    stage.update(web("v2"))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n1
        0.0 web.1b running
        0.0 web.1a to stop
        0.0 web.1a shutdown
        """,
    )
    # The spec stays as it was written.
    assert stage.service().spec.update == UpdatePolicy()


def test_a_bad_release_goes_back_by_itself_and_interrupts_nothing() -> None:
    stage = cluster()
    stage.create(web("v1"))
    stage.run()
    stage.update(web("v2"))
    stage.settle()
    stage.fail("web.1")
    stage.run()
    stage.advance(6.0)
    stage.run()
    assert status_of(stage).state is UpdateState.ROLLBACK_COMPLETED
    (task,) = (task for task in stage.tasks() if task.is_wanted)
    assert (task.revision, task.created_at_ns) == (1, stage.tasks()[0].created_at_ns)


def test_without_room_for_both_tasks_the_old_one_stops_first() -> None:
    stage = cluster()
    stage.create(big("v1"))
    stage.run()
    stage.events()
    stage.update(big("v2"))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.1b created, to be running
        0.0 web.1b (no suitable node (insufficient resources on 1 node))
        0.0 web.1b to stop shutdown
        0.0 web.1c created, to be ready
        0.0 web.1c assigned to n1
        0.0 web.1c ready
        0.0 web.1a to stop
        0.0 web.1a shutdown
        0.0 web.1c to run
        0.0 web.1c running
        """,
    )
    stage.advance(6.0)
    assert status_of(stage).state is UpdateState.COMPLETED


def test_a_slot_waits_for_the_room_of_a_task_that_is_stopping() -> None:
    """Three nodes have room for three of four tasks: the second slot needs what the first one's old
    task leaves."""
    stage = cluster(3)
    stage.create(big("v1", replicas=2))
    stage.run()
    stage.update(big("v2", replicas=2))
    least = 2
    for _ in range(30):
        stage.settle()
        while stage.work():
            least = min(least, len(running(stage)))
            stage.settle()
        stage.advance(1.0)
    assert status_of(stage).state is UpdateState.COMPLETED
    assert running(stage) == [2, 2]
    assert least == 2


def test_room_that_vanishes_during_an_update_does_not_stop_it() -> None:
    stage = cluster(2)
    stage.create(big("v1"))
    stage.run()
    other = "n2" if stage.task("web.1").node_id == "n1" else "n1"
    stage.update(big("v2"))
    stage.set_lost_nodes(other)
    stage.run()
    stage.advance(11.0)
    stage.run()
    stage.advance(6.0)
    assert status_of(stage).state is UpdateState.COMPLETED
    assert running(stage) == [2]


def test_a_chosen_start_first_never_stops_the_old_task_for_room() -> None:
    stage = cluster()
    stage.create(big("v1"))
    stage.run()
    stage.update(big("v2", update=UpdatePolicy(order=START)))
    stage.run()
    stage.advance(60.0)
    stage.run()
    assert running(stage) == [1]


@pytest.mark.parametrize(
    ("said", "decided"),
    [
        ({}, (START, ROLLBACK)),
        ({"order": STOP}, (STOP, ROLLBACK)),
        ({"failure_action": PAUSE}, (START, PAUSE)),
        ({"order": START, "failure_action": FailureAction.CONTINUE}, (START, "continue")),
    ],
)
def test_order_and_failure_action_are_decided_each_by_itself(
    said: dict[str, Any], decided: tuple[Any, Any]
) -> None:
    stage = cluster()
    stage.create(web("v1"))
    stage.run()
    stage.update(web("v2", update=UpdatePolicy(**said)))
    policy = status_of(stage).policy
    assert (policy.order, policy.failure_action) == (decided[0], FailureAction(decided[1]))


def test_the_health_check_of_an_image_counts() -> None:
    stage = cluster()
    stage.create(web("v1", health=None))
    stage.run()
    task = stage.task("web.1")
    tested = replace(stage.status(task), has_image_check=True, counter=100)
    stage.store.commit(lambda tx: tx.update(replace(task, status=tested)))
    stage.update(web("v2", health=None))
    assert status_of(stage).policy.order is START


def test_a_process_that_writes_to_files_of_its_node_stops_first() -> None:
    stage = cluster()
    command = ("db", "{{.Task.Address}}")
    stage.create(web("v1", engine=PROCESS, command=command))
    stage.run()
    task = stage.task("web.1")
    writing = replace(stage.status(task), written_file="/var/lib/db/main", counter=100)
    stage.store.commit(lambda tx: tx.update(replace(task, status=writing)))
    stage.update(web("v2", engine=PROCESS, command=command))
    policy = status_of(stage).policy
    assert (policy.order, policy.failure_action) == (STOP, PAUSE)


def test_a_decision_holds_until_the_update_is_over() -> None:
    """An update that an older version has begun says nothing of an order: that was stop-first."""
    stage = cluster()
    stage.create(web("v1", replicas=2))
    stage.run()
    stage.update(web("v2", replicas=2))
    old = replace(status_of(stage), policy=UpdatePolicy(), may_stop_first=False)
    stage.store.commit(lambda tx: tx.update(replace(stage.service(), update=old)))
    stage.update(web("v2", replicas=2, labels=(("a", "b"),)))
    stage.run()
    assert status_of(stage).policy == UpdatePolicy()
    assert "web.1a to stop" in stage.events()


def test_a_rollback_to_a_spec_with_a_volume_stops_first() -> None:
    stage = cluster()
    stage.create(web("v1", mounts=(VOLUME,)))
    stage.run()
    stage.update(web("v2"))
    assert status_of(stage).policy.order is START
    stage.run()
    stage.advance(6.0)
    stage.roll_back("web")
    policy = status_of(stage).policy
    assert (policy.order, policy.failure_action) == (STOP, PAUSE)
    stage.run()
    assert running(stage) == [1]


def test_an_interrupted_update_begins_with_a_new_decision() -> None:
    policy = UpdatePolicy(delay_ns=10 * SECOND_NS)
    stage = cluster()
    stage.create(web("v1", replicas=2))
    stage.run()
    stage.update(web("v2", replicas=2, update=policy))
    stage.run()
    stage.update(web("v3", replicas=2, update=policy, mounts=(VOLUME,)))
    assert status_of(stage).policy.order is STOP


def test_a_bad_command_of_a_process_interrupts_nothing() -> None:
    """The nodes have the relay plane, where processes need an address of their own. The present
    release has one."""
    stage = cluster()
    good = web("v1", engine=PROCESS, command=("serve", "{{.Task.Address}}:80"))
    stage.create(good)
    stage.run()
    bad = replace(good.task.run, command=("false",))
    stage.update(replace(good, task=replace(good.task, run=bad)))
    assert status_of(stage).policy.order is START
    stage.settle()
    stage.fail("web.1")
    stage.run()
    assert running(stage) == [1]
    assert status_of(stage).state.is_rollback
