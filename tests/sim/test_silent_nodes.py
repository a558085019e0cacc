"""Scheduling while a node is unresponsive but not yet marked down."""

from __future__ import annotations

from skep.client import connect
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Task
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.manager.orchestration.dispatcher.core.liveness import SUSPICIOUS_S
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World, simulate


def test_new_task_avoids_nodes_that_just_died() -> None:
    async def scenario(world: World) -> None:
        with errors_are_problems(world):
            cluster = SimCluster(world)
            cluster.boot()
            *dying, last = (worker.name for worker in cluster.workers)

            def are_registered() -> bool:
                leader = cluster.leader()
                sessions = leader.leader.dispatcher if leader is not None else None
                return sessions is not None and sessions.session_count == len(cluster.workers)

            await world.eventually("all workers are registered", are_registered, within_s=10.0)
            for name in dying:
                world.nodes[name].crash()
            env = world.node("operator").boot()
            await env.clock.sleep(SUSPICIOUS_S + 0.1)
            spec = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))))
            client = connect(cluster.control_addresses, env=env, deadline_s=15.0)
            await client.services.create(spec)
            await env.clock.sleep(0.3)
            leader = cluster.leader()
            assert leader is not None
            tables = leader.store.tables
            assert {node.state for node in tables.all(Node) if node.name in dying} == {
                NodeState.READY
            }
            [task] = tables.all(Task)
            assert task.node_id is not None
            placed = tables.get(Node, task.node_id)
            assert placed is not None
            assert placed.name == last

    simulate("silent nodes", scenario, 0)
