"""Host-mode ports of process tasks: each node serves only its local task."""

from __future__ import annotations

import re

from skep.domain.base import SECOND_NS, replace
from skep.domain.spec.service import (
    HealthCheck,
    Port,
    PortMode,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)
from tests.support.local_cluster import ROOT, LocalCluster, eventually, get

NAME = "direct"
PUBLISHED = 8081
TARGET = 8080
CONVERGED_S = 60.0


def host_port_spec(replicas: int) -> ServiceSpec:
    address = "{{.Task.Address}}:" + str(TARGET)
    probe = HealthCheck(
        test=("CMD", "python3", "-S", "web.py", "--probe", address),
        start_period_ns=30 * SECOND_NS,
        start_interval_ns=SECOND_NS // 10,
    )
    return ServiceSpec(
        name=NAME,
        replicas=replicas,
        ports=(Port(target=TARGET, published=PUBLISHED, mode=PortMode.HOST),),
        task=TaskSpec(
            run=RunSpec(
                command=("python3", "web.py", address),
                working_dir=str(ROOT / "examples"),
                health=probe,
            ),
            restart=RestartPolicy(delay_ns=0),
        ),
    )


def responding_replica(address: str) -> str:
    """Return the replica that responds at a node's address, or "" if the port is closed."""
    try:
        status, body = get(address, PUBLISHED)
    except ConnectionRefusedError:
        return ""
    assert status == 200
    match = re.search(rf"{NAME}\.\d+", body)
    assert match, body
    return match.group()


def running_by_node(cluster: LocalCluster) -> dict[str, str]:
    """Return the replica on each node, by node name."""
    return {str(task["node"]): str(task["name"]) for task in cluster.running(NAME)}


def test_port_bound_to_one_address_is_open_only_there(cluster: LocalCluster) -> None:
    port = Port(target=TARGET, published=PUBLISHED, host_ip="127.0.0.1")
    service = cluster.sdk.services.create(replace(host_port_spec(2), ports=(port,)))
    try:
        cluster.sdk.wait_converged([service.id], timeout_s=CONVERGED_S)
        # All nodes of this cluster share the address, so any node and any task may respond.
        eventually(lambda: responding_replica("127.0.0.1") != "", CONVERGED_S, "a response")
        assert {responding_replica("127.0.0.1") for _ in range(40)} == {f"{NAME}.1", f"{NAME}.2"}
        for row in cluster.workers():
            assert responding_replica(str(row["address"])) == ""
        assert "127.0.0.1:8081->8080/tcp" in cluster.skep("service", "ls")
    finally:
        cluster.skep("service", "rm", NAME)


def test_host_port_is_open_only_on_nodes_with_task(cluster: LocalCluster) -> None:
    workers = {str(row["name"]): str(row["address"]) for row in cluster.workers()}
    service = cluster.sdk.services.create(host_port_spec(1))
    try:
        cluster.sdk.wait_converged([service.id], timeout_s=CONVERGED_S)
        check_open_only_on_task_node(cluster, workers)

        cluster.skep("service", "scale", f"{NAME}=3")
        replicas = running_by_node(cluster)
        assert set(replicas) == set(workers)
        for name, address in workers.items():
            assert {responding_replica(address) for _ in range(5)} == {replicas[name]}

        cluster.skep("service", "scale", "--detach", f"{NAME}=4")
        full = "no suitable node (host-mode port already in use on 3 nodes)"
        eventually(lambda: any(full in str(task) for task in cluster.tasks(NAME)), 30.0, full)

        cluster.skep("service", "scale", f"{NAME}=1")
        check_open_only_on_task_node(cluster, workers)
    finally:
        cluster.skep("service", "rm", NAME)


def check_open_only_on_task_node(cluster: LocalCluster, workers: dict[str, str]) -> None:
    """Check that the host port is open only on the node that runs the task."""
    [(task_node, replica)] = running_by_node(cluster).items()
    assert {name: responding_replica(address) for name, address in workers.items()} == {
        name: replica if name == task_node else "" for name in workers
    }
