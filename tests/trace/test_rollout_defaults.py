"""Traces of updates whose policy does not specify an order or a failure action."""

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
    """Return a container service with a health check and no update policy."""
    health = HealthCheck(test=("CMD", "probe"))
    return spec(**{"image": image, "engine": DOCKER, "health": health, **changes})


def big(image: str, **changes: Any) -> ServiceSpec:
    """Return a `web` spec that is too large for two of its tasks to share a node."""
    return web(image, reservations=Resources(memory_bytes=5 * GIB), **changes)


def cluster(nodes: int = 1) -> Stage:
    stage = Stage()
    for number in range(nodes):
        stage.register(f"n{number + 1}")
    return stage


def test_default_order_is_start_first() -> None:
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
    # The defaults are not written to the spec.
    assert stage.service().spec.update == UpdatePolicy()


def test_bad_update_rolls_back_automatically_without_downtime() -> None:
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


def test_update_falls_back_to_stop_first_without_capacity() -> None:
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


def test_slot_waits_for_capacity_of_stopping_task() -> None:
    """The nodes fit three of the four tasks, so slot 2 needs the capacity that slot 1 frees."""
    stage = cluster(3)
    stage.create(big("v1", replicas=2))
    stage.run()
    stage.update(big("v2", replicas=2))
    minimum = 2
    for _ in range(30):
        stage.settle()
        while stage.work():
            minimum = min(minimum, len(running(stage)))
            stage.settle()
        stage.advance(1.0)
    assert status_of(stage).state is UpdateState.COMPLETED
    assert running(stage) == [2, 2]
    assert minimum == 2


def test_update_completes_if_spare_capacity_is_lost() -> None:
    stage = cluster(2)
    stage.create(big("v1"))
    stage.run()
    spare_node = "n2" if stage.task("web.1").node_id == "n1" else "n1"
    stage.update(big("v2"))
    stage.kill_node(spare_node)
    stage.run()
    stage.advance(11.0)
    stage.run()
    stage.advance(6.0)
    assert status_of(stage).state is UpdateState.COMPLETED
    assert running(stage) == [2]


def test_explicit_start_first_never_falls_back_to_stop_first() -> None:
    stage = cluster()
    stage.create(big("v1"))
    stage.run()
    stage.update(big("v2", update=UpdatePolicy(order=START)))
    stage.run()
    stage.advance(60.0)
    stage.run()
    assert running(stage) == [1]


@pytest.mark.parametrize(
    ("specified", "resolved"),
    [
        ({}, (START, ROLLBACK)),
        ({"order": STOP}, (STOP, ROLLBACK)),
        ({"failure_action": PAUSE}, (START, PAUSE)),
        ({"order": START, "failure_action": FailureAction.CONTINUE}, (START, "continue")),
    ],
)
def test_order_and_failure_action_default_independently(
    specified: dict[str, Any], resolved: tuple[Any, Any]
) -> None:
    stage = cluster()
    stage.create(web("v1"))
    stage.run()
    stage.update(web("v2", update=UpdatePolicy(**specified)))
    policy = status_of(stage).policy
    assert (policy.order, policy.failure_action) == (resolved[0], FailureAction(resolved[1]))


def test_image_health_check_enables_start_first() -> None:
    stage = cluster()
    stage.create(web("v1", health=None))
    stage.run()
    task = stage.task("web.1")
    with_check = replace(stage.status(task), has_image_check=True, counter=100)
    stage.store.commit(lambda tx: tx.update(replace(task, status=with_check)))
    stage.update(web("v2", health=None))
    assert status_of(stage).policy.order is START


def test_process_that_writes_local_files_stops_first() -> None:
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


def test_resolved_policy_is_fixed_for_duration_of_update() -> None:
    """An update that records no order is stop-first."""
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


def test_superseding_update_resolves_policy_again() -> None:
    policy = UpdatePolicy(delay_ns=10 * SECOND_NS)
    stage = cluster()
    stage.create(web("v1", replicas=2))
    stage.run()
    stage.update(web("v2", replicas=2, update=policy))
    stage.run()
    stage.update(web("v3", replicas=2, update=policy, mounts=(VOLUME,)))
    assert status_of(stage).policy.order is STOP


def test_bad_process_command_causes_no_downtime() -> None:
    """On the relay data plane, a process must bind its task address. The current revision does."""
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
