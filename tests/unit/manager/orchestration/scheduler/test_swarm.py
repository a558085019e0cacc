"""Scenarios from Docker Swarm's scheduler tests, in which Skep must make the same decisions.

Each case lists nodes, their tasks and the pending tasks, followed by the expected nodes or
explanations. Cases are numbered S01 to S19. Features that Skep does not have (plugins, generic
resources, tasks with a preassigned node) are omitted.
"""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.rows.nodes import Node, NodeDescription, NodeState
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Placement, Platform, Protocol, TaskSpec
from skep.manager.orchestration.scheduler.core.place import is_placeable
from skep.manager.orchestration.scheduler.core.task_requirements import HostPort
from tests.unit.manager.build import GIB, node
from tests.unit.manager.orchestration.scheduler.support import (
    PLAIN,
    counts,
    failed_on,
    in_slot,
    labeled,
    limited,
    pending_batch,
    placed_by,
    reserving,
    running_on,
    schedule,
    schedule_with_ports,
    spread_over,
    waiting,
)

GB = 1_000_000_000
FIVE_NODES = [node(f"n{n}") for n in range(1, 6)]


def with_memory(name: str, memory_bytes: int, **changes: object) -> Node:
    row = node(name, **changes)
    return replace(row, description=replace(row.description, memory_bytes=memory_bytes))


def node_with_platform(name: str, os: str, arch: str) -> Node:
    description = NodeDescription(hostname=name, os=os, arch=arch, engines=("process",))
    return node(name, description=description)


# --------------------------------------------------------------------------- spread (S01, S02)


def test_tasks_spread_by_service_first_and_then_by_total_tasks() -> None:
    first = counts(schedule(pending_batch(18), FIVE_NODES, []))
    assert sorted(first.values()) == [3, 3, 4, 4, 4]
    existing = [row for name, count in first.items() for row in running_on(name, count)]
    second = schedule(pending_batch(2, "s2"), FIVE_NODES, existing)
    least_loaded = {name for name, count in first.items() if count == 3}
    assert set(second.values()) == least_loaded
    existing += [row for name in second.values() for row in running_on(name, 1, "s2")]
    third = counts(schedule(pending_batch(3), FIVE_NODES, existing))
    after = {name: first[name] + third.get(name, 0) for name in first}
    assert sorted(after.values()) == [4, 4, 4, 4, 5]
    assert all(third[name] == 1 for name in least_loaded)
    existing += [row for name in third for row in running_on(name, 1, slot=999)]
    [last] = schedule(pending_batch(1, "s2", "last"), FIVE_NODES, existing).values()
    assert last not in least_loaded
    assert after[last] == 4


def test_an_emptied_node_is_filled_before_all_others() -> None:
    existing = [
        *running_on("n2", 4),
        *running_on("n3", 4),
        *running_on("n4", 4),
        *running_on("n5", 5),
    ]
    existing += [row for name in ("n2", "n3", "n4") for row in running_on(name, 1, "s2")]
    placed = schedule([*pending_batch(4), *pending_batch(2, "s2")], FIVE_NODES, existing)
    assert [placed[task.id] for task in pending_batch(4)] == ["n1"] * 4
    assert sorted(placed[task.id] for task in pending_batch(2, "s2")) == ["n1", "n5"]


# ------------------------------------------------------------------- preferences (S03, S04, S05)


def test_one_preference_divides_evenly_among_zones_not_nodes() -> None:
    nodes = [labeled("n1", az="az1"), *(labeled(f"n{n}", az="az2") for n in range(2, 6))]
    placed = counts(schedule(pending_batch(8), nodes, [], spread_over("az")))
    assert placed == {"n1": 4, "n2": 1, "n3": 1, "n4": 1, "n5": 1}


def test_two_preferences_and_a_zone_that_fills_up() -> None:
    memory = {0: 100_000_000, **dict.fromkeys(range(1, 7), GB)}
    zone_racks = ["11", "11", "21", "21", "21", "22", "22"]
    nodes = [
        replace(
            with_memory(f"n{n}", memory[n]),
            labels=labeled("x", az=f"az{zone_rack[0]}", rack=f"rack{zone_rack[1]}").labels,
        )
        for n, zone_rack in enumerate(zone_racks)
    ]
    spec = spread_over("az", "rack", memory_bytes=GB // 5)
    placed = counts(schedule(pending_batch(12), nodes, [], spec))
    assert placed["n1"] == 5
    assert "n0" not in placed
    racks = sorted([placed[f"n{n}"] for n in group] for group in ((2, 3, 4), (5, 6)))
    assert sorted(map(sum, racks)) == [3, 4]
    assert all(max(rack) - min(rack) <= 1 for rack in racks)


def test_scaling_up_avoids_the_fullest_rack() -> None:
    nodes = [
        labeled("n11", az="dc1", rack="r1"),
        labeled("n12", az="dc1", rack="r2"),
        labeled("n21", az="dc2", rack="r1"),
    ]
    existing = [*running_on("n11", 3), *running_on("n12", 1), *running_on("n21", 3)]
    placed = schedule(pending_batch(2), nodes, existing, spread_over("az", "rack"))
    assert len(placed) == 2
    assert set(placed.values()) <= {"n12", "n21"}


# -------------------------------------------------------------------- explanations and capacity


def test_task_waits_until_the_first_node_joins() -> None:
    """Scenario S06."""
    assert schedule(waiting("a"), [], []) == {"a": "no suitable node"}
    assert schedule(waiting("a"), FIVE_NODES[:1], []) == {"a": "n1"}


def test_explanation_counts_nodes_by_failed_filter() -> None:
    """Scenario S09."""
    nodes = [
        with_memory("n1", GB),
        with_memory("n2", 2 * GB, state=NodeState.UNKNOWN),
        with_memory("n3", 2 * GB, state=NodeState.UNKNOWN),
    ]
    spec = reserving(memory_bytes=2 * GB)
    assert schedule(waiting("a"), nodes, [], spec) == {
        "a": "no suitable node (2 nodes not available for new tasks; "
        "insufficient resources on 1 node)"
    }
    assert schedule(waiting("a"), [*nodes, with_memory("n4", 8 * GB)], [], spec) == {"a": "n4"}


def test_resources_take_precedence_over_spreading_and_are_never_overcommitted() -> None:
    """Scenario S10."""
    nodes = [with_memory("n1", 2 * GIB), with_memory("n2", 99 * GIB)]
    existing = running_on("n1", 1) + running_on("n2", 3)
    placed = schedule(pending_batch(2), nodes, existing, reserving(memory_bytes=GIB))
    assert counts(placed) == {"n1": 1, "n2": 1}


@pytest.mark.parametrize("ended", [TaskState.SHUTDOWN, TaskState.FAILED, TaskState.COMPLETE])
def test_terminal_task_frees_its_resources(ended: TaskState) -> None:
    """Scenario S11."""
    spec = reserving(memory_bytes=800_000_000)
    nodes = [with_memory("n1", GB)]
    [running] = running_on("n1", 1)
    full = "no suitable node (insufficient resources on 1 node)"
    assert schedule(waiting("a"), nodes, [running], spec) == {"a": full}
    dead = replace(running, status=replace(running.status, state=ended))
    assert schedule(waiting("a"), nodes, [dead], spec) == {"a": "n1"}


# ----------------------------------------------------------------------------- failures (S07, S08)


def attempt(history: list[Task], revision: int = 1) -> str:
    """Return the node chosen for the next attempt. n1 runs a task, and n2 has only failed tasks."""
    existing = [in_slot(500, "n1"), *history]
    placed = schedule(waiting("a", revision=revision), FIVE_NODES[:2], existing)
    return placed["a"]


def test_after_five_failures_on_the_best_node_the_next_attempts_go_elsewhere() -> None:
    history: list[Task] = []
    chosen = []
    for number in range(8):
        chosen.append(attempt(history))
        failed = failed_on(1, chosen[-1])[0]
        history.append(replace(failed, id=f"{failed.id}-{number}"))
    assert chosen == ["n2"] * 5 + ["n1"] * 3


def test_failures_of_an_earlier_revision_do_not_count() -> None:
    history: list[Task] = []
    chosen = []
    for number in range(15):
        revision = 1 if number < 6 else 2
        chosen.append(attempt(history, revision))
        failed = failed_on(1, chosen[-1], revision=revision)[0]
        history.append(replace(failed, id=f"{failed.id}-{number}"))
    assert chosen == ["n2"] * 5 + ["n1"] + ["n2"] * 5 + ["n1"] * 4


# ---------------------------------------------------------------------------------- platforms (S12)

LINUX = node_with_platform("n1", "linux", "x86_64")
WINDOWS = node_with_platform("n2", "windows", "amd64")
NO_PLATFORM = node_with_platform("n3", "", "")
ARM = node_with_platform("n4", "Linux", "aarch64")


@pytest.mark.parametrize(
    ("platforms", "fitting"),
    [
        ([("linux", "amd64")], {"n1"}),
        ([("linux", "arm")], set()),
        ([], {"n1", "n2", "n3", "n4"}),
        ([("linux", "")], {"n1", "n4"}),
        ([("", "amd64")], {"n1", "n2"}),
        ([("linux", "amd64"), ("windows", "x86_64")], {"n1", "n2"}),
        ([("LINUX", "ARM64")], {"n4"}),
        ([("", "")], {"n1", "n2", "n4"}),
    ],
)
def test_platforms(platforms: list[tuple[str, str]], fitting: set[str]) -> None:
    spec = placed_by(platforms=tuple(Platform(os=os, arch=arch) for os, arch in platforms))
    for candidate in (LINUX, WINDOWS, NO_PLATFORM, ARM):
        unplaced = "no suitable node (unsupported platform on 1 node)"
        expected = candidate.name if candidate.name in fitting else unplaced
        assert schedule(waiting("a"), [candidate], [], spec) == {"a": expected}


def test_a_platform_that_no_node_has() -> None:
    spec = placed_by(platforms=(Platform(os="linux", arch="arm"),))
    assert schedule(waiting("a"), [LINUX, WINDOWS, NO_PLATFORM], [], spec) == {
        "a": "no suitable node (unsupported platform on 3 nodes)"
    }


# --------------------------------------------------------------- unwanted tasks (S13, S15, S16)


@pytest.mark.parametrize("desired", [DesiredState.SHUTDOWN, DesiredState.REMOVE])
def test_unwanted_tasks_are_never_placed(desired: DesiredState) -> None:
    """Skep never places such a task.

    Swarm ignores it when its scheduler starts, but places it if it was already queued.
    """
    [queued] = waiting("a", desired_state=desired)
    assert not is_placeable(queued)
    assert not is_placeable(replace(queued, node_id=NodeId("n1")))


# --------------------------------------------------------------------------------- host ports (S18)

PORT = (58, Protocol.TCP)


def test_host_ports_put_tasks_on_different_nodes() -> None:
    """All three use the same port here. In Swarm's test, the third one uses UDP."""
    result = schedule(pending_batch(2), [], [], ports=(PORT,))
    assert set(result.values()) == {"no suitable node"}
    placed = schedule(pending_batch(3), FIVE_NODES[:2], [], ports=(PORT,))
    assert sorted(placed.values()) == [
        "n1",
        "n2",
        "no suitable node (host-mode port already in use on 2 nodes)",
    ]


def test_same_host_port_with_different_protocols_does_not_conflict() -> None:
    a, b = waiting("a", service_id="s1"), waiting("b", service_id="s2")
    ports: dict[str, tuple[HostPort, ...]] = {"s1": (PORT,), "s2": ((PORT[0], Protocol.UDP),)}
    assert schedule_with_ports([*a, *b], FIVE_NODES[:1], ports) == {"a": "n1", "b": "n1"}
    full = "no suitable node (host-mode port already in use on 1 node)"
    assert schedule_with_ports([*a, *b], FIVE_NODES[:1], {**ports, "s2": (PORT,)}) == {
        "a": "n1",
        "b": full,
    }


# ------------------------------------------------------------------------------- max replicas (S19)


def test_max_replicas_per_node_is_enforced() -> None:
    full = "no suitable node (max replicas per node limit exceed)"
    assert set(schedule(pending_batch(3), [], [], limited(1)).values()) == {"no suitable node"}
    placed = schedule(pending_batch(3), FIVE_NODES[:2], [], limited(1))
    assert sorted(placed.values()) == ["n1", "n2", full]
    existing = [*running_on("n1", 1), *running_on("n2", 1)]
    assert schedule(waiting("c", slot=3), FIVE_NODES[:3], existing, limited(1)) == {"c": "n3"}


def test_only_the_first_failed_filter_is_counted() -> None:
    unnamed = [replace(row, description=NodeDescription(hostname="")) for row in FIVE_NODES[:3]]
    unnamed = [
        replace(row, description=replace(row.description, engines=("process",))) for row in unnamed
    ]
    spec = limited(3, "node.hostname == node1")
    assert schedule(waiting("a"), unnamed, [], spec) == {
        "a": "no suitable node (scheduling constraints not satisfied on 3 nodes)"
    }


ORDER: list[tuple[TaskSpec, str]] = [
    (reserving(memory_bytes=99 * GIB), "insufficient resources"),
    (replace(PLAIN, engine="docker"), "engine missing"),
    (placed_by(constraints=("node.id == x",)), "scheduling constraints not satisfied"),
    (placed_by(platforms=(Platform(os="plan9"),)), "unsupported platform"),
]


def test_filters_run_in_the_same_order_as_in_swarm() -> None:
    """A task that fails all filters reports the first, and then the next as each is satisfied."""
    existing = [in_slot(7, "n1")]
    for first in range(len(ORDER)):
        spec = PLAIN
        for other, _ in ORDER[first:]:
            placement = Placement(
                constraints=spec.placement.constraints + other.placement.constraints,
                platforms=spec.placement.platforms + other.placement.platforms,
                max_replicas_per_node=1,
            )
            spec = replace(
                spec,
                placement=placement,
                engine=other.engine if other.engine != PLAIN.engine else spec.engine,
                reservations=other.reservations
                if other.reservations != PLAIN.reservations
                else spec.reservations,
            )
        result = schedule(waiting("a"), FIVE_NODES[:1], existing, spec, ports=(PORT,))
        assert result == {"a": f"no suitable node ({ORDER[first][1]} on 1 node)"}
    result = schedule(waiting("a"), FIVE_NODES[:1], existing, limited(1), ports=(PORT,))
    assert result == {"a": "no suitable node (host-mode port already in use on 1 node)"}
    result = schedule(waiting("a"), FIVE_NODES[:1], existing, limited(1))
    assert result == {"a": "no suitable node (max replicas per node limit exceed)"}
