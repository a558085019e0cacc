"""Placement of pending tasks.

Filters are tested in `test_filters`, and Swarm's scenarios in `test_swarm`.
"""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.rows.nodes import Availability, NodeDescription
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.rows.states import DesiredState, IllegalTransition, TaskState
from skep.domain.spec.service import Protocol
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.scheduler.core.load import NodeLoad, loads_by_node
from skep.manager.orchestration.scheduler.core.loadindex import LoadIndex
from skep.manager.orchestration.scheduler.core.place import (
    FAILURE_WINDOW_NS,
    NO_PORT_YET,
    apply_placement,
    is_placeable,
    place,
)
from skep.manager.orchestration.scheduler.core.place import (
    Placement as Placed,
)
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from tests.unit.manager.build import GIB, node, task
from tests.unit.manager.orchestration.scheduler.support import (
    NOW_NS,
    PLAIN,
    counts,
    failed_on,
    in_slot,
    labeled,
    limited,
    reserving,
    running_on,
    schedule,
    schedule_with_ports,
    spread_over,
    waiting,
)

NODES = [node(f"n{n}") for n in range(1, 6)]


def test_least_loaded_node_is_filled_first() -> None:
    existing = [row for name in ("n2", "n3", "n4", "n5") for row in running_on(name, 3)]
    placed = counts(schedule(waiting("a", "b", "c"), NODES, existing))
    assert placed == {"n1": 3}


def test_terminal_tasks_free_resources_but_stopping_tasks_do_not() -> None:
    big = reserving(memory_bytes=3 * GIB)
    stopping = running_on("n1", 1, desired_state=DesiredState.SHUTDOWN)
    full = "no suitable node (insufficient resources on 1 node)"
    assert schedule(waiting("a"), NODES[:1], stopping, big) == {"a": full}
    stopped = [
        replace(row, status=replace(row.status, state=TaskState.SHUTDOWN)) for row in stopping
    ]
    assert schedule(waiting("a"), NODES[:1], stopped, big) == {"a": "n1"}


def test_oldest_task_gets_last_capacity_regardless_of_input_order() -> None:
    spec = reserving(memory_bytes=4 * GIB)
    young, old = waiting("young", "old")
    pending = [replace(young, created_at_ns=2), replace(old, created_at_ns=1)]
    for order in (pending, pending[::-1]):
        placed = schedule(order, NODES[:1], [], spec)
        assert placed["old"] == "n1"
        assert placed["young"].startswith("no suitable node")


def test_task_with_missing_revision_is_skipped() -> None:
    loads = loads_by_node({NodeId("n1"): node()})
    assert list(place(waiting("a"), loads, lambda _: None, VolumeLocations((), loads))) == []


@pytest.mark.slow
@pytest.mark.parametrize("state", TaskState)
@pytest.mark.parametrize("desired", DesiredState)
def test_only_desired_pending_tasks_are_placeable(desired: DesiredState, state: TaskState) -> None:
    is_wanted = desired in (DesiredState.READY, DesiredState.RUNNING)
    assert is_placeable(task("a", state, desired)) == (is_wanted and state is TaskState.PENDING)


def test_a_decision_is_written_once() -> None:
    [pending] = waiting("a")
    assigned = apply_placement(Tables(), Placed(pending, NodeId("n1")), 7)
    assert assigned is not None
    assert (assigned.node_id, assigned.status.state, assigned.status.since_ns) == (
        "n1",
        TaskState.ASSIGNED,
        7,
    )
    nowhere = Problem(cause=Cause(code=ProblemCode.NO_NODE), text="no suitable node")
    result = apply_placement(Tables(), Placed(pending, None, nowhere), 7)
    assert result is not None
    assert result.status == replace(pending.status, error=nowhere.text, cause=nowhere.cause)
    assert apply_placement(Tables(), Placed(result, None, nowhere), 8) is None
    cleared = apply_placement(Tables(), Placed(result, NodeId("n1")), 9)
    assert cleared is not None
    assert (cleared.status.error, cleared.status.cause) == ("", None)


def test_non_pending_task_cannot_be_assigned() -> None:
    with pytest.raises(IllegalTransition):
        apply_placement(Tables(), Placed(task("a", TaskState.NEW), NodeId("n1")), 1)


def test_node_without_reported_resources_accepts_task_without_reservations() -> None:
    bare = node(description=NodeDescription(hostname="n1", engines=("process",)))
    assert schedule(waiting("a"), [bare], []) == {"a": "n1"}


def test_unschedulable_tasks_cost_one_search_and_do_not_block_others() -> None:
    scans: list[str] = []

    class Watched(dict[NodeId, NodeLoad]):
        def values(self) -> Any:
            scans.append("full scan")
            return super().values()

    plain = loads_by_node({NodeId("n1"): node()})
    loads = Watched(plain)
    backlog = waiting(*(f"a{n}" for n in range(1000)), service_id="big")
    [last] = waiting("z", service_id="small", created_at_ns=9)
    specs = {"big": reserving(memory_bytes=99 * GIB), "small": PLAIN}
    requirements = {id_: TaskRequirements(backlog[0], spec) for id_, spec in specs.items()}
    placed = list(
        place(
            [*backlog, last],
            loads,
            lambda task: replace(requirements[task.service_id], task=task),
            VolumeLocations((), loads),
            LoadIndex(plain.values()),
        )
    )
    assert [placement.node_id for placement in placed] == [None] * 1000 + ["n1"]
    # One scan groups the nodes by label for both services, and one builds the explanation.
    assert len(scans) == 2


# ------------------------------------------------------------------------ slots in a handover


def test_replacement_may_use_its_slots_node_despite_replica_limit() -> None:
    existing = [in_slot(1, "n1"), in_slot(2, "n2")]
    spec = limited(1)
    assert schedule(waiting("a", slot=2), NODES[:2], existing, spec) == {"a": "n2"}
    unplaced = schedule(waiting("a", slot=3), NODES[:2], existing, spec)
    assert unplaced == {"a": "no suitable node (max replicas per node limit exceed)"}


def test_unschedulable_slot_does_not_block_replacement_on_its_current_node() -> None:
    existing = [in_slot(1, "n1"), in_slot(2, "n2")]
    unplaceable, handed_over = waiting("a", slot=3), waiting("b", slot=1, created_at_ns=9)
    placed = schedule([*unplaceable, *handed_over], NODES[:2], existing, limited(1))
    assert placed["b"] == "n1"


def test_a_stopping_task_does_not_count_as_a_replica() -> None:
    existing = [in_slot(1, "n1", desired_state=DesiredState.SHUTDOWN)]
    assert schedule(waiting("a", slot=2), NODES[:1], existing, limited(1)) == {"a": "n1"}


def test_old_task_does_not_penalize_its_node_for_the_replacement() -> None:
    existing = [in_slot(slot, f"n{slot}") for slot in (1, 2, 3)]
    placed = schedule(waiting("a", slot=2), NODES[:3], existing)
    assert placed == {"a": "n2"}


@pytest.mark.parametrize(
    "existing",
    [
        pytest.param([in_slot(2, "n2"), *running_on("n1", 1, "s2")], id="service task count"),
        pytest.param(
            [in_slot(2, "n1"), *running_on("n1", 1, "s2"), *running_on("n2", 1, "s2")],
            id="total task count and name",
        ),
        pytest.param(
            [in_slot(2, "n2"), *running_on("n2", 2, "s2"), in_slot(1, "n1")],
            id="service count takes precedence",
        ),
    ],
)
def test_tasks_of_the_same_slot_are_not_counted(existing: list[Task]) -> None:
    old = next(row for row in existing if row.slot == 2)
    assert schedule(waiting("a", slot=2), NODES[:2], existing) == {"a": old.node_id}


def test_slot_placed_earlier_in_the_same_pass_is_recognized() -> None:
    pending = [*waiting("a", slot=1), *waiting("b", slot=2), *waiting("c", slot=1, created_at_ns=1)]
    full = "no suitable node (max replicas per node limit exceed)"
    assert schedule(pending, NODES[:1], [], limited(1)) == {"a": "n1", "b": full, "c": "n1"}


def test_concurrent_replacements_stay_balanced() -> None:
    existing = [in_slot(slot, f"n{slot}") for slot in (1, 2, 3)]
    placed = schedule(waiting("a", "b", "c"), NODES[:3], existing)
    assert placed == {"a": "n1", "b": "n2", "c": "n3"}


# -------------------------------------------------------------------------------- host ports

WEB = (8080, Protocol.TCP)


def test_host_port_is_held_until_task_terminates() -> None:
    stopping = in_slot(1, "n1", desired_state=DesiredState.SHUTDOWN)
    unplaced = "no suitable node (host-mode port already in use on 1 node)"
    assert schedule(waiting("a", slot=1), NODES[:1], [stopping], ports=(WEB,)) == {"a": unplaced}
    stopped = replace(stopping, status=replace(stopping.status, state=TaskState.SHUTDOWN))
    assert schedule(waiting("a", slot=1), NODES[:1], [stopped], ports=(WEB,)) == {"a": "n1"}


def test_services_conflict_only_on_the_same_host_port() -> None:
    placed = schedule_with_ports(
        [
            *waiting("a", service_id="s1"),
            *waiting("b", service_id="s2"),
            *waiting("c", service_id="s3"),
        ],
        NODES[:1],
        {"s1": (WEB,), "s2": (WEB,), "s3": ((8081, Protocol.TCP),)},
    )
    assert placed["a"] == placed["c"] == "n1"
    assert placed["b"].endswith("(host-mode port already in use on 1 node)")


def test_task_waits_for_port_allocation_with_explanation() -> None:
    loads = loads_by_node({NodeId("n1"): node()})
    [pending] = waiting("a")
    placements = place(
        [pending],
        loads,
        lambda task: TaskRequirements(task, PLAIN, awaits_port=True),
        VolumeLocations((), loads),
    )
    assert list(placements) == [Placed(pending, None, NO_PORT_YET)]


# ------------------------------------------------------------------------------ failing nodes


def test_node_with_repeated_failures_is_ranked_last_but_not_excluded() -> None:
    existing = [*failed_on(5, "n1"), *running_on("n2", 3)]
    assert schedule(waiting("a"), NODES[:2], existing) == {"a": "n2"}
    assert schedule(waiting("a"), NODES[:1], existing) == {"a": "n1"}


@pytest.mark.parametrize(
    "failures",
    [
        failed_on(4, "n1"),
        failed_on(5, "n1", revision=2),
        failed_on(5, "n1", service_id="s2"),
        failed_on(5, "n1", finished_at_ns=NOW_NS - FAILURE_WINDOW_NS),
        failed_on(5, "n1", finished_at_ns=None),
        failed_on(5, "n1", state=TaskState.ORPHANED),
        failed_on(5, "n1", state=TaskState.SHUTDOWN),
    ],
    ids=("four", "other revision", "other service", "long ago", "unstamped", "lost", "stopped"),
)
def test_failures_that_do_not_count_against_a_node(failures: list[Task]) -> None:
    assert schedule(waiting("a"), NODES[:2], [*failures, *running_on("n2", 1)]) == {"a": "n1"}


def test_failing_node_with_fewer_failures_is_preferred() -> None:
    existing = [*failed_on(6, "n1"), *failed_on(5, "n2"), *running_on("n2", 3)]
    assert schedule(waiting("a"), NODES[:2], existing) == {"a": "n2"}


def test_node_is_ranked_last_after_one_rejection() -> None:
    """For example, the node may be missing an image that another node has."""
    existing = [
        *failed_on(1, "n1", state=TaskState.REJECTED),
        *running_on("n2", 3),
        *running_on("n3", 4),
    ]
    assert schedule(waiting("a"), NODES[:3], existing) == {"a": "n2"}
    assert schedule(waiting("a"), NODES[:1], existing) == {"a": "n1"}


def test_branch_with_only_faulty_nodes_is_ranked_last() -> None:
    zones = [labeled("n1", zone="a"), labeled("n2", zone="b"), labeled("n3", zone="b")]
    existing = [
        *failed_on(1, "n1", state=TaskState.REJECTED),
        *running_on("n2", 2),
        *running_on("n3", 1),
    ]
    spec = spread_over("zone")
    assert schedule(waiting("a"), zones, existing, spec) == {"a": "n3"}
    existing += failed_on(2, "n2", state=TaskState.REJECTED) + failed_on(
        3, "n3", state=TaskState.REJECTED
    )
    assert schedule(waiting("a"), zones, existing, spec) == {"a": "n1"}


def test_a_pinned_task_runs_on_its_node_or_reports_why_not() -> None:
    def pinned(*names: str) -> list[Task]:
        return [
            replace(row, pinned_node_id=NodeId(name))
            for row, name in zip(waiting(*names), names, strict=True)
        ]

    nodes = [node("n1"), node("n2"), node("n3", availability=Availability.PAUSE)]
    full = running_on("n2", 1, service_id="s2")
    assert schedule(pinned("n1", "n2", "n3", "n9"), nodes, full, reserving(cpu_nano=4 * 10**9)) == {
        "n1": "n1",
        "n2": "no suitable node (insufficient resources on 1 node)",
        "n3": "no suitable node (1 node not available for new tasks)",
        "n9": "no suitable node",
    }
