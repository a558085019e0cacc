"""Filters: which nodes a task may run on, and the reasons that users see."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, pairs, replace
from skep.domain.rows.nodes import PROCESSES_LABEL, Availability, Node, NodeState
from skep.domain.spec.service import Placement, Platform, Protocol, Resources, TaskSpec
from skep.manager.orchestration.scheduler.core.filters import (
    Rejections,
    excludes_successor,
    first_failed_filter,
    incompatibility,
)
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from tests.unit.manager.build import GIB, node
from tests.unit.manager.orchestration.scheduler.support import (
    PLAIN,
    reserving,
    schedule,
    waiting,
)


@pytest.mark.parametrize(
    ("spec", "fits"),
    [
        (reserving(memory_bytes=4 * GIB), True),
        (reserving(memory_bytes=4 * GIB + 1), False),
        (reserving(cpu_nano=4_000_000_000), True),
        (reserving(cpu_nano=4_000_000_001), False),
        (replace(PLAIN, limits=Resources(memory_bytes=99 * GIB)), True),
    ],
)
def test_reservations_count_and_limits_do_not(spec: TaskSpec, fits: bool) -> None:
    [load] = loads_by_node({NodeId("n1"): node()}).values()
    [pending] = waiting("a")
    assert (first_failed_filter(load, TaskRequirements(pending, spec)) is None) == fits


def test_host_port_excludes_successor_even_before_allocation() -> None:
    [pending] = waiting("a")
    assert not excludes_successor(TaskRequirements(pending, PLAIN))
    assert excludes_successor(TaskRequirements(pending, PLAIN, ((8080, Protocol.TCP),)))
    assert excludes_successor(TaskRequirements(pending, PLAIN, awaits_port=True))


_FULL = node()
_FULL = replace(_FULL, description=replace(_FULL.description, disk_problem="it is full"))
_ENGINE_FULL = node()
_ENGINE_FULL = replace(
    _ENGINE_FULL,
    description=replace(
        _ENGINE_FULL.description, engines=("process", "docker"), is_engine_disk_full=True
    ),
)
REJECTIONS: list[tuple[Node, TaskSpec, str]] = [
    (node(state=NodeState.DOWN), PLAIN, "1 node not available for new tasks"),
    (node(state=NodeState.UNKNOWN), PLAIN, "1 node not available for new tasks"),
    (node(availability=Availability.PAUSE), PLAIN, "1 node not available for new tasks"),
    (node(availability=Availability.DRAIN), PLAIN, "1 node not available for new tasks"),
    (_FULL, PLAIN, "disk full on 1 node"),
    (_ENGINE_FULL, replace(PLAIN, engine="docker"), "disk full on 1 node"),
    (node(), reserving(memory_bytes=9 * GIB), "insufficient resources on 1 node"),
    (node(), replace(PLAIN, engine="docker"), "engine missing on 1 node"),
    (replace(node(), labels=((PROCESSES_LABEL, "off"),)), PLAIN, "engine missing on 1 node"),
    (
        node(),
        replace(PLAIN, placement=Placement(constraints=("node.labels.disk == ssd",))),
        "scheduling constraints not satisfied on 1 node",
    ),
    (
        node(),
        replace(PLAIN, placement=Placement(platforms=(Platform(os="linux"),))),
        "unsupported platform on 1 node",
    ),
]


@pytest.mark.parametrize(("candidate", "spec", "text"), REJECTIONS)
def test_each_filter_reports_its_reason(candidate: Node, spec: TaskSpec, text: str) -> None:
    assert schedule(waiting("a"), [candidate], [], spec) == {"a": f"no suitable node ({text})"}


def test_each_node_counts_for_one_filter_and_the_most_frequent_comes_first() -> None:
    """Scenario S09 from SwarmKit."""
    nodes = [
        node("under"),
        node("away1", state=NodeState.DOWN),
        node("away2", availability=Availability.PAUSE),
    ]
    assert schedule(waiting("a"), nodes, [], reserving(memory_bytes=9 * GIB)) == {
        "a": "no suitable node (2 nodes not available for new tasks; "
        "insufficient resources on 1 node)"
    }


@pytest.mark.parametrize(
    ("attribute", "fits"),
    [
        ("wireguard by the kernel", True),
        ("none", False),
        (None, False),
    ],
)
def test_a_task_on_an_encrypted_network_needs_a_node_that_supports_it(
    attribute: str | None, fits: bool
) -> None:
    candidate = node()
    attributes = pairs({} if attribute is None else {"network.encryption": attribute})
    candidate = replace(
        candidate, description=replace(candidate.description, attributes=attributes)
    )
    [load] = loads_by_node({NodeId("n1"): candidate}).values()
    [pending] = waiting("a")
    assert first_failed_filter(load, TaskRequirements(pending, PLAIN)) is None
    failed_filter = first_failed_filter(load, TaskRequirements(pending, PLAIN, is_encrypted=True))
    assert (failed_filter is None) is fits
    if failed_filter is not None:
        rejections = Rejections()
        rejections.add(failed_filter)
        rejections.add(failed_filter)
        assert rejections.explain() == (
            "no suitable node (encrypted networks not supported on 2 nodes)"
        )


def test_a_cluster_without_nodes_has_no_reasons() -> None:
    assert schedule(waiting("a"), [], []) == {"a": "no suitable node"}
    assert Rejections().explain() == "no suitable node"


def test_managers_that_run_no_tasks_are_not_counted() -> None:
    assert schedule(waiting("a"), [node(runs_tasks=False)], []) == {"a": "no suitable node"}


COMPATIBLE = ("not available", "disk full", "insufficient resources")


@pytest.mark.parametrize(("candidate", "spec", "text"), REJECTIONS)
def test_only_permanent_node_properties_make_it_incompatible(
    candidate: Node, spec: TaskSpec, text: str
) -> None:
    """A global service has no slots on incompatible nodes, but waits for busy ones."""
    [pending] = waiting("a")
    expected = None if any(prefix in text for prefix in COMPATIBLE) else text
    assert incompatibility(candidate, TaskRequirements(pending, spec)) == expected
