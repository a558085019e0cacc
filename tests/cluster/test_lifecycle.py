"""Tests of normal operation on a cluster of nodes in containers."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.nodes import Availability, NodeRole
from skep.domain.spec.service import (
    HealthCheck,
    NetworkSpec,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.support.containers import (
    ADDRESSES,
    CONVERGED_S,
    MANAGERS,
    TARGET,
    WORKERS,
    ContainerCluster,
)
from tests.support.local_cluster import eventually


def test_cluster_has_formed(cluster: ContainerCluster) -> None:
    nodes = cluster.nodes()
    assert {name: node.description.address for name, node in nodes.items()} == ADDRESSES
    assert {n for n, node in nodes.items() if node.role is NodeRole.MANAGER} == set(MANAGERS)
    assert cluster.leader() in MANAGERS
    for name, node in nodes.items():
        assert node.description.plane == "kernel"
        assert node.availability is (Availability.ACTIVE if name in WORKERS else Availability.DRAIN)


def test_cli_works_in_client_container(cluster: ContainerCluster) -> None:
    listed = cluster.docker("exec", cluster.container("client"), "skep", "node", "ls", "-q")
    assert len(listed.split()) == len(ADDRESSES)


def test_each_worker_has_separate_engine(cluster: ContainerCluster) -> None:
    ids = {cluster.on(node, "docker", "info", "--format", "{{.ID}}") for node in WORKERS}
    assert len(ids) == len(WORKERS)


def test_every_node_serves_published_port(cluster: ContainerCluster, engine: str) -> None:
    port = cluster.port()
    service = cluster.create(cluster.spec(engine, replicas=2, port=port))
    cluster.wait_served(port)
    cluster.wait_settled(service.name, 2, engine)
    seen = {node: {cluster.fetch(node, port) for _ in range(20)} for node in WORKERS}
    task_names = {f"{task.service_name}.{task.slot}" for task in cluster.running(service.name)}
    for node, responses in seen.items():
        # The name's suffix distinguishes the tasks of a slot.
        assert {response.split(".")[0] for response in responses} == {service.name}, node
        assert len(responses) == len(task_names), (node, responses)


def test_scaling(cluster: ContainerCluster, engine: str) -> None:
    service = cluster.create(cluster.spec(engine, replicas=3))
    first = {task.id for task in cluster.running(service.name)}
    for replicas in (7, 2, 5, 0, 3):
        cluster.wait_converged(cluster.sdk.services.scale(service.name, replicas))
        cluster.wait_settled(service.name, replicas, engine)
        if replicas == 7:
            assert first < {task.id for task in cluster.running(service.name)}


@pytest.mark.parametrize("order", list(UpdateOrder))
def test_rolling_update(cluster: ContainerCluster, engine: str, order: UpdateOrder) -> None:
    port = cluster.port()
    service = cluster.create(cluster.spec(engine, replicas=4, port=port))
    policy = UpdatePolicy(parallelism=1, order=order, monitor_ns=0)

    def release_two(spec: ServiceSpec) -> ServiceSpec:
        run = replace(spec.task.run, env=pairs({**dict(spec.task.run.env), "RELEASE": "two"}))
        return replace(spec, task=replace(spec.task, run=run), update=policy)

    old = {task.id for task in cluster.running(service.name)}
    cluster.wait_converged(cluster.sdk.services.change(service.name, release_two))
    cluster.wait_settled(service.name, 4, engine)
    assert not old & {task.id for task in cluster.running(service.name)}

    def get_releases(node: str) -> set[str]:
        return {cluster.fetch(node, port).rpartition(" ")[2] for _ in range(8)}

    eventually(
        lambda: all(get_releases(node) == {"two"} for node in WORKERS),
        CONVERGED_S,
        "every node serves only the new release",
    )

    cluster.wait_converged(cluster.sdk.services.rollback(service.name))
    cluster.wait_settled(service.name, 4, engine)


def test_stack_with_network(cluster: ContainerCluster, engine: str) -> None:
    """The client service is healthy only if it can reach the other service by name from any
    node.
    """
    network, port = cluster.name("net"), cluster.port()
    web = cluster.spec(engine, replicas=3, port=port, on=[network])
    probe = (
        f"ip=$(busybox nslookup {web.name} | awk '/^Address/ {{ a = $NF }} END {{ print a }}');"
        f" printf 'GET / HTTP/1.0\\r\\n\\r\\n' | busybox nc -w 2 $ip {TARGET} | grep {web.name}"
    )
    check = HealthCheck(
        test=("CMD-SHELL", probe),
        start_period_ns=30 * SECOND_NS,
        start_interval_ns=SECOND_NS // 2,
    )
    client = cluster.spec(engine, replicas=3, on=[network])
    client = replace(
        client, task=replace(client.task, run=replace(client.task.run, health=check)), exposed=()
    )
    stack = StackSpec(
        name=cluster.name("stack"), services=(web, client), networks=(NetworkSpec(name=network),)
    )
    cluster.sdk.stacks.deploy(stack)
    try:
        cluster.sdk.wait_converged([web.name, client.name], timeout_s=CONVERGED_S)
        cluster.wait_served(port)
        assert {
            n: sorted(ids) for n, ids in cluster.reported_tasks().items()
        } == cluster.actual_tasks()
    finally:
        cluster.sdk.stacks.remove(stack.name)
        cluster.sdk.wait_removed([web.name, client.name], timeout_s=CONVERGED_S)
    eventually(
        lambda: not any(cluster.actual_tasks().values()), CONVERGED_S, "all tasks are removed"
    )
