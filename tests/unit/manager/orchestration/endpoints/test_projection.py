"""Tests that endpoints are a pure projection of the store."""

from __future__ import annotations

import itertools

import pytest

from skep.domain.base import NodeId, ServiceId, TaskId, pairs, replace
from skep.domain.messages.endpoints import (
    Endpoint,
    NodeEntry,
    ServiceEndpoints,
    is_serving,
    project_node,
)
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, TaskSpec
from skep.manager.orchestration.endpoints.core.projection import project_service

PORTS = (Port(target=80, published=8080),)
WEB = Service(
    id=ServiceId("s1"),
    name="web",
    spec=ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("web",)))),
    ports=PORTS,
)
NODE = Node(
    id=NodeId("n1"),
    name="n1",
    role=NodeRole.WORKER,
    description=NodeDescription(hostname="n1", plane="relay"),
)


def task(number: int, state: TaskState = TaskState.RUNNING) -> Task:
    return Task(
        id=TaskId(f"t{number}"),
        service_id=WEB.id,
        service_name="web",
        revision=1,
        slot=number,
        node_id=NODE.id,
        address=f"127.0.16.{number}",
        status=TaskStatus(state=state),
    )


def test_projection_has_ports_and_healthy_tasks_sorted_by_id() -> None:
    assert project_service(WEB, [task(2), task(1), task(3, TaskState.STARTING)], ()) == (
        ServiceEndpoints(
            service_id=WEB.id,
            name="web",
            ports=PORTS,
            endpoints=(
                Endpoint(task_id=TaskId("t1"), node_id=NODE.id, address="127.0.16.1", name="web.1"),
                Endpoint(task_id=TaskId("t2"), node_id=NODE.id, address="127.0.16.2", name="web.2"),
            ),
        )
    )


def test_service_without_healthy_tasks_has_no_endpoints() -> None:
    projected = project_service(WEB, [], ())
    assert projected is not None
    assert projected.endpoints == ()


@pytest.mark.parametrize(
    "service",
    [replace(WEB, ports=None), replace(WEB, ports=()), replace(WEB, is_removing=True)],
    ids=["ports not allocated", "no ports", "being removed"],
)
def test_unreachable_service_is_omitted(service: Service) -> None:
    assert project_service(service, [task(1)], ()) is None


@pytest.mark.slow
@pytest.mark.parametrize(("desired", "state"), list(itertools.product(DesiredState, TaskState)))
def test_task_serves_only_if_running_and_desired_running(
    desired: DesiredState, state: TaskState
) -> None:
    candidate = replace(task(1, state), desired_state=desired)
    expected = (desired, state) == (DesiredState.RUNNING, TaskState.RUNNING)
    assert is_serving(candidate) is expected


def test_unhealthy_or_unassigned_task_does_not_serve() -> None:
    healthy = task(1)
    assert is_serving(healthy)
    assert not is_serving(replace(healthy, status=replace(healthy.status, is_healthy=False)))
    assert not is_serving(replace(healthy, node_id=None))


def test_node_is_projected_only_if_it_has_a_data_plane() -> None:
    assert project_node(NODE) == NodeEntry(node_id=NODE.id, name="n1")
    attributes = pairs({"network.encryption": "wireguard", "network.wireguard-key": "abc="})
    encrypted = replace(NODE, description=replace(NODE.description, attributes=attributes))
    projected = project_node(encrypted)
    assert projected is not None
    assert projected.wireguard_key == "abc="
    description = replace(NODE.description, plane="")
    assert project_node(replace(NODE, description=description)) is None
