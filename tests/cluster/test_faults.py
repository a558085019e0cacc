"""Fault tests for nodes in containers that are killed, paused or disconnected.

The cluster must recover without duplicating or losing tasks.
"""

from __future__ import annotations

import contextlib

import pytest

from skep.client import ClientError
from skep.domain.rows.nodes import NodeState
from tests.support.containers import LOST_S, MANAGERS, READY_S, WORKERS, ContainerCluster
from tests.support.local_cluster import eventually

REPLICAS = 6


class ServiceUnderTest:
    """A service that must recover from every fault."""

    def __init__(self, cluster: ContainerCluster, engine: str) -> None:
        self.cluster = cluster
        self.engine = engine
        self.port = cluster.port()
        self.name = cluster.create(cluster.spec(engine, replicas=REPLICAS, port=self.port)).name
        cluster.wait_served(self.port)
        cluster.wait_settled(self.name, REPLICAS, engine)

    def task_ids(self) -> set[str]:
        """Return the IDs of the running tasks."""
        return {task.id for task in self.cluster.running(self.name)}

    def find_busiest_worker(self) -> str:
        """Return the worker with the most tasks.

        Other workers may have none, because the scheduler avoids a node that is late with a
        heartbeat, or that is still reported as isolated after an earlier test's fault.
        """
        tasks = self.cluster.reported_tasks(self.name)
        return max(tasks, key=lambda node: len(tasks[node]))

    def wait_until_moved_off(self, node: str) -> None:
        """Wait until all tasks run on other nodes, and those nodes serve requests."""

        def has_moved() -> bool:
            with contextlib.suppress(ClientError):
                nodes = self.cluster.nodes()
                tasks = self.cluster.running(self.name)
                return (
                    nodes[node].state is NodeState.DOWN
                    and len(tasks) == REPLICAS
                    and all(task.node_id != nodes[node].id for task in tasks)
                )
            return False

        eventually(has_moved, LOST_S + READY_S, f"all tasks have moved off {node}")
        self.cluster.wait_served(self.port, by=[name for name in WORKERS if name != node])

    def wait_until_recovered(self) -> None:
        """Wait until every node serves requests again, and the cluster accepts changes."""
        self.cluster.wait_ready()
        self.cluster.wait_settled(self.name, REPLICAS, self.engine)
        self.cluster.wait_served(self.port)
        self.cluster.wait_converged(self.cluster.sdk.services.scale(self.name, REPLICAS + 1))
        self.cluster.wait_settled(self.name, REPLICAS + 1, self.engine)


@pytest.fixture
def steady(cluster: ContainerCluster, engine: str) -> ServiceUnderTest:
    return ServiceUnderTest(cluster, engine)


def test_killed_worker(cluster: ContainerCluster, steady: ServiceUnderTest) -> None:
    node = steady.find_busiest_worker()
    cluster.kill(node)
    steady.wait_until_moved_off(node)
    cluster.start(node)
    steady.wait_until_recovered()


def test_paused_worker(cluster: ContainerCluster, steady: ServiceUnderTest) -> None:
    """The worker's tasks have been replaced by the time it resumes."""
    node = steady.find_busiest_worker()
    cluster.pause(node)
    steady.wait_until_moved_off(node)
    cluster.unpause(node)
    steady.wait_until_recovered()


def test_disconnected_worker(cluster: ContainerCluster, steady: ServiceUnderTest) -> None:
    node = steady.find_busiest_worker()
    held = cluster.actual_tasks_on(node)
    assert held
    cluster.unplug(node)
    steady.wait_until_moved_off(node)
    # The worker cannot know that its tasks have been replaced.
    assert cluster.actual_tasks_on(node) == held
    cluster.plug(node)
    steady.wait_until_recovered()


def test_killed_leader(cluster: ContainerCluster, steady: ServiceUnderTest) -> None:
    before = steady.task_ids()
    leader = cluster.leader()
    cluster.kill(leader)
    cluster.wait_converged(cluster.sdk.services.scale(steady.name, REPLICAS + 2))
    assert cluster.leader() != leader
    cluster.wait_settled(steady.name, REPLICAS + 2, steady.engine)
    assert before < steady.task_ids()
    cluster.wait_converged(cluster.sdk.services.scale(steady.name, REPLICAS))
    cluster.start(leader)
    steady.wait_until_recovered()


def test_disconnected_leader(cluster: ContainerCluster, steady: ServiceUnderTest) -> None:
    before = steady.task_ids()
    leader = cluster.leader()
    cluster.unplug(leader)
    cluster.wait_converged(cluster.sdk.services.scale(steady.name, REPLICAS + 2))
    assert before < steady.task_ids()
    cluster.wait_converged(cluster.sdk.services.scale(steady.name, REPLICAS))
    cluster.plug(leader)
    steady.wait_until_recovered()


def test_all_managers_killed_at_once(cluster: ContainerCluster, steady: ServiceUnderTest) -> None:
    """Tasks keep serving without managers, and none restarts when the managers return."""
    before = steady.task_ids()
    cluster.kill(*MANAGERS)
    held = cluster.actual_tasks()
    cluster.wait_served(steady.port)
    cluster.start(*MANAGERS)
    cluster.wait_ready()
    cluster.wait_settled(steady.name, REPLICAS, steady.engine)
    assert steady.task_ids() == before
    assert cluster.actual_tasks() == held
    steady.wait_until_recovered()


def test_nodes_restarted_one_by_one(cluster: ContainerCluster, steady: ServiceUnderTest) -> None:
    for node in (*MANAGERS, *WORKERS):
        cluster.restart(node)
        cluster.wait_ready()
        cluster.wait_settled(steady.name, REPLICAS, steady.engine)
    steady.wait_until_recovered()


def test_all_nodes_lose_power(cluster: ContainerCluster, steady: ServiceUnderTest) -> None:
    cluster.kill(*MANAGERS, *WORKERS)
    cluster.start(*MANAGERS, *WORKERS)
    steady.wait_until_recovered()


@pytest.mark.parametrize("module", ["skep.worker.main", "skep.netproxy.main"])
def test_killed_worker_processes(
    cluster: ContainerCluster, steady: ServiceUnderTest, module: str
) -> None:
    """The processes restart without affecting clients."""
    before = steady.task_ids()
    for node in WORKERS:
        cluster.on(node, "pkill", "-KILL", "-f", module)
    cluster.wait_served(steady.port)
    cluster.wait_ready()
    cluster.wait_settled(steady.name, REPLICAS, steady.engine)
    assert steady.task_ids() == before
    steady.wait_until_recovered()


@pytest.mark.parametrize("program", ["dockerd", "containerd"])
def test_killed_engine(cluster: ContainerCluster, steady: ServiceUnderTest, program: str) -> None:
    """Containers keep running when the engine is killed."""
    before = steady.task_ids()
    for node in WORKERS:
        cluster.on(node, "pkill", "-KILL", "-x", program)
    cluster.wait_served(steady.port)
    steady.wait_until_recovered()
    assert before < steady.task_ids()
