"""Fault tests for nodes in containers that are killed, paused or disconnected.

The cluster must recover without duplicating or losing tasks.
"""

from __future__ import annotations

import contextlib

import pytest

from skep.client import ClientError
from skep.domain.rows.nodes import NodeState
from tests.support.containers import LOST_S, MANAGERS, READY_S, WORKERS, Containers
from tests.support.local_cluster import eventually

pytestmark = pytest.mark.process

REPLICAS = 6


class Steady:
    """A service that must recover from every fault."""

    def __init__(self, cluster: Containers, engine: str) -> None:
        self.cluster = cluster
        self.engine = engine
        self.port = cluster.port()
        self.name = cluster.create(cluster.spec(engine, replicas=REPLICAS, port=self.port)).name
        cluster.is_served(self.port)
        cluster.settles(self.name, REPLICAS, engine)

    def ids(self) -> set[str]:
        """Return the IDs of the running tasks."""
        return {task.id for task in self.cluster.running(self.name)}

    def runs_without(self, node: str) -> None:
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
        self.cluster.is_served(self.port, by=[name for name in WORKERS if name != node])

    def is_right(self) -> None:
        """Wait until every node serves requests again, and the cluster accepts changes."""
        self.cluster.are_ready()
        self.cluster.settles(self.name, REPLICAS, self.engine)
        self.cluster.is_served(self.port)
        self.cluster.converged(self.cluster.sdk.services.scale(self.name, REPLICAS + 1))
        self.cluster.settles(self.name, REPLICAS + 1, self.engine)


@pytest.fixture
def steady(cluster: Containers, engine: str) -> Steady:
    return Steady(cluster, engine)


@pytest.mark.smoke
def test_killed_worker(cluster: Containers, steady: Steady) -> None:
    cluster.kill("w2")
    steady.runs_without("w2")
    cluster.start("w2")
    steady.is_right()


def test_paused_worker(cluster: Containers, steady: Steady) -> None:
    """The worker's tasks have been replaced by the time it resumes."""
    cluster.pause("w3")
    steady.runs_without("w3")
    cluster.unpause("w3")
    steady.is_right()


def test_disconnected_worker(cluster: Containers, steady: Steady) -> None:
    held = cluster.held_by("w1")
    assert held
    cluster.unplug("w1")
    steady.runs_without("w1")
    # The worker cannot know that its tasks have been replaced.
    assert cluster.held_by("w1") == held
    cluster.plug("w1")
    steady.is_right()


@pytest.mark.smoke
def test_killed_leader(cluster: Containers, steady: Steady) -> None:
    before = steady.ids()
    leader = cluster.leader()
    cluster.kill(leader)
    cluster.converged(cluster.sdk.services.scale(steady.name, REPLICAS + 2))
    assert cluster.leader() != leader
    cluster.settles(steady.name, REPLICAS + 2, steady.engine)
    assert before < steady.ids()
    cluster.converged(cluster.sdk.services.scale(steady.name, REPLICAS))
    cluster.start(leader)
    steady.is_right()


def test_disconnected_leader(cluster: Containers, steady: Steady) -> None:
    before = steady.ids()
    leader = cluster.leader()
    cluster.unplug(leader)
    cluster.converged(cluster.sdk.services.scale(steady.name, REPLICAS + 2))
    assert before < steady.ids()
    cluster.converged(cluster.sdk.services.scale(steady.name, REPLICAS))
    cluster.plug(leader)
    steady.is_right()


def test_all_managers_killed_at_once(cluster: Containers, steady: Steady) -> None:
    """Tasks keep serving without managers, and none restarts when the managers return."""
    before = steady.ids()
    cluster.kill(*MANAGERS)
    held = cluster.held()
    cluster.is_served(steady.port)
    cluster.start(*MANAGERS)
    cluster.are_ready()
    cluster.settles(steady.name, REPLICAS, steady.engine)
    assert steady.ids() == before
    assert cluster.held() == held
    steady.is_right()


def test_nodes_restarted_one_by_one(cluster: Containers, steady: Steady) -> None:
    for node in (*MANAGERS, *WORKERS):
        cluster.restart(node)
        cluster.are_ready()
        cluster.settles(steady.name, REPLICAS, steady.engine)
    steady.is_right()


def test_all_nodes_lose_power(cluster: Containers, steady: Steady) -> None:
    cluster.kill(*MANAGERS, *WORKERS)
    cluster.start(*MANAGERS, *WORKERS)
    steady.is_right()


@pytest.mark.parametrize("module", ["skep.worker.main", "skep.netproxy.main"])
def test_killed_worker_processes(cluster: Containers, steady: Steady, module: str) -> None:
    """The processes restart without affecting clients."""
    before = steady.ids()
    for node in WORKERS:
        cluster.on(node, "pkill", "-KILL", "-f", module)
    cluster.is_served(steady.port)
    cluster.are_ready()
    cluster.settles(steady.name, REPLICAS, steady.engine)
    assert steady.ids() == before
    steady.is_right()


@pytest.mark.parametrize("program", ["dockerd", "containerd"])
def test_killed_engine(cluster: Containers, steady: Steady, program: str) -> None:
    """Containers keep running when the engine is killed."""
    before = steady.ids()
    for node in WORKERS:
        cluster.on(node, "pkill", "-KILL", "-x", program)
    cluster.is_served(steady.port)
    steady.is_right()
    assert before < steady.ids()
