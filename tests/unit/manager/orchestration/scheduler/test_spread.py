"""Spreading stays balanced when some branches are full, and misses no suitable node."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.domain.base import NodeId, ServiceId, pairs, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState
from skep.manager.orchestration.scheduler.core.filters import first_failed_filter
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.place import count_loads, place
from skep.manager.orchestration.scheduler.core.spread import rank
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from tests.unit.manager.build import GIB, node
from tests.unit.manager.orchestration.scheduler.support import (
    NOW_NS,
    PLAIN,
    counts,
    failed_on,
    in_slot,
    labeled,
    pending_batch,
    placed_by,
    running_on,
    schedule,
    spread_over,
    waiting,
)


def test_zones_stay_even_when_one_is_full() -> None:
    """Swarm splits 10 tasks as 1, 8, 1 over zones running 0, 0, 4 if the first fits only one."""
    small = labeled("n1", zone="a")
    small = replace(small, description=replace(small.description, memory_bytes=GIB))
    nodes = [small]
    for name, zone in (("n2", "b"), ("n3", "c")):
        big = labeled(name, zone=zone)
        nodes.append(replace(big, description=replace(big.description, memory_bytes=99 * GIB)))
    spec = spread_over("zone", memory_bytes=GIB)
    placed = counts(schedule(pending_batch(10), nodes, running_on("n3", 4), spec))
    assert placed["n1"] == 1
    assert sorted((placed["n2"], placed["n3"] + 4)) == [6, 7]


def test_nodes_without_the_label_form_a_separate_branch() -> None:
    nodes = [labeled("n1", zone="a"), labeled("n2"), labeled("n3", zone=""), labeled("n4")]
    placed = counts(schedule(pending_batch(6), nodes, [], spread_over("zone")))
    assert placed == {"n1": 3, "n2": 1, "n3": 1, "n4": 1}


def test_label_names_are_case_sensitive_but_prefix_is_not() -> None:
    nodes = [labeled("n1", Zone="a"), labeled("n2", Zone="b"), labeled("n3", Zone="b")]
    exact = replace(PLAIN, placement=replace(PLAIN.placement, preferences=("NODE.Labels.Zone",)))
    assert counts(schedule(pending_batch(4), nodes, [], exact))["n1"] == 2
    assert counts(schedule(pending_batch(3), nodes, [], spread_over("zone"))) == {
        "n1": 1,
        "n2": 1,
        "n3": 1,
    }


def test_tasks_on_unavailable_nodes_count_toward_their_branch() -> None:
    nodes = [
        replace(labeled("n1", zone="a"), availability=Availability.PAUSE),
        labeled("n2", zone="a"),
        labeled("n3", zone="b"),
    ]
    placed = counts(schedule(pending_batch(4), nodes, running_on("n1", 3), spread_over("zone")))
    assert placed == {"n3": 3, "n2": 1}


def test_stopping_tasks_do_not_count_toward_their_branch() -> None:
    nodes = [labeled("n1", zone="a"), labeled("n2", zone="b")]
    existing = [*running_on("n1", 3, desired_state=DesiredState.SHUTDOWN), *running_on("n2", 1)]
    assert schedule(waiting("a", slot=77), nodes, existing, spread_over("zone")) == {"a": "n1"}


def test_replacement_stays_in_its_branch() -> None:
    nodes = [labeled(f"n{n}", zone=zone) for n, zone in enumerate("aabb", start=1)]
    existing = [in_slot(slot, f"n{slot}") for slot in (1, 2, 3, 4)]
    placed = schedule(waiting("a", slot=3), nodes, existing, spread_over("zone"))
    assert placed == {"a": "n3"}


def test_replacement_may_use_its_full_node_within_a_branch() -> None:
    nodes = [labeled("n1", zone="a"), labeled("n2", zone="b")]
    existing = [in_slot(1, "n1"), in_slot(2, "n2")]
    spec = placed_by(max_replicas_per_node=1, preferences=("node.labels.zone",))
    placed = schedule(
        [*waiting("x", slot=3), *waiting("a", "b", created_at_ns=5)], nodes, existing, spec
    )
    full = "no suitable node (max replicas per node limit exceed)"
    assert placed == {"x": full, "a": "n1", "b": "n2"}


def test_single_tasks_of_many_services_do_not_all_go_to_one_branch() -> None:
    nodes = [labeled(f"n{n}", zone=zone) for n, zone in enumerate("aabb", start=1)]
    pending = [entry for n in range(8) for entry in waiting(f"t{n}", service_id=f"s{n}")]
    placed = counts(schedule(pending, nodes, [], spread_over("zone")))
    assert placed == {"n1": 2, "n2": 2, "n3": 2, "n4": 2}


def test_revisions_of_one_service_are_spread_together() -> None:
    nodes = [labeled("n1", zone="a"), labeled("n2", zone="b")]
    revisions = {"t1": 1, "t2": 1, "t3": 2, "t4": 1}
    mixed = [
        entry
        for slot, (id_, revision) in enumerate(revisions.items(), start=1)
        for entry in waiting(id_, slot=slot, revision=revision)
    ]
    placed = schedule(mixed, nodes, [], spread_over("zone"))
    assert placed == {"t1": "n1", "t2": "n2", "t3": "n1", "t4": "n2"}


def test_branch_with_failing_node_uses_its_other_node() -> None:
    nodes = [labeled("n1", zone="a"), labeled("n2", zone="a"), labeled("n3", zone="b")]
    placed = schedule(pending_batch(4), nodes, failed_on(5, "n1"), spread_over("zone"))
    assert counts(placed) == {"n2": 2, "n3": 2}


CLUSTERS = st.lists(
    st.tuples(
        st.sampled_from(("", "a", "b", "c")),
        st.integers(0, 4),
        st.integers(0, 3),
        st.integers(0, 3),
    ),
    min_size=1,
    max_size=8,
)


@pytest.mark.slow
@settings(deadline=None)
@given(CLUSTERS, st.integers(1, 20), st.sampled_from((None, 1, 3)))
def test_tree_search_matches_exhaustive_search(
    cluster: list[tuple[str, int, int, int]], new: int, max_replicas: int | None
) -> None:
    """The tree selects the same node for each task as a scan of all nodes."""
    nodes, existing = [], []
    for number, (zone, free, running, unrelated) in enumerate(cluster, start=1):
        row = node(f"n{number}", labels=pairs({"zone": zone}))
        size = replace(row.description, memory_bytes=(free + running + unrelated) * GIB)
        nodes.append(replace(row, description=size))
        existing += running_on(f"n{number}", running)
        existing += running_on(f"n{number}", unrelated, service_id="s2")
    spec = spread_over("zone", memory_bytes=GIB)
    spec = replace(spec, placement=replace(spec.placement, max_replicas_per_node=max_replicas))
    # Some pending tasks belong to existing slots that are being handed over.
    pending = pending_batch(new)
    pending += [
        replace(entry, id=f"again-{entry.id}", status=pending[0].status, node_id=None)
        for entry in existing[::2]
        if entry.service_id == "s1"
    ]

    def requirements_of(task: Task) -> TaskRequirements:
        return TaskRequirements(task, spec)

    loads = loads_by_node({row.id: row for row in nodes})
    count_loads(loads, existing, requirements_of, NOW_NS)
    shadow = loads_by_node({row.id: row for row in nodes})
    count_loads(shadow, existing, requirements_of, NOW_NS)
    zones = {NodeId(row.id): dict(row.labels)["zone"] for row in nodes}
    for placed in place(pending, loads, requirements_of, VolumeLocations((), loads)):
        requirements = requirements_of(placed.task)
        slot = placed.task.run_slot
        fitting = [
            load for load in shadow.values() if first_failed_filter(load, requirements) is None
        ]
        assert (placed.node_id is None) == (not fitting)
        if placed.node_id is None:
            continue
        used: Counter[str] = Counter()
        for load in shadow.values():
            used[zones[load.node.id]] += load.active(ServiceId("s1")).excluding(slot)
        chosen = zones[placed.node_id]
        assert used[chosen] == min(used[zones[load.node.id]] for load in fitting)
        same_zone = [load for load in fitting if zones[load.node.id] == chosen]
        best = min(same_zone, key=lambda load: rank(load, ServiceId("s1"), 1, slot))
        assert best.node.id == placed.node_id
        shadow[placed.node_id].add(requirements)
