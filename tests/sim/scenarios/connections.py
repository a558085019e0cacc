"""Connections to the tasks on a machine that has lost its agent.

While the machine is reachable, all connections stay open. Another machine that is isolated cannot
tell, and must not reset them. When the machine itself is isolated, its peers reset their ends. When
it returns, its own ends are reset too.
"""

from __future__ import annotations

from skep.domain.rows.nodes import Node, NodeState
from skep.netproxy.network.core.dead_nodes import PERIOD_S
from skep.netproxy.network.dead_nodes import PROBE_TIMEOUT_S
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.updates import start_cluster

LOST_WITHIN_S = 12.0
# One probe interval, plus the time for the probe to time out.
NOTICED_WITHIN_S = PERIOD_S + PROBE_TIMEOUT_S + 1.0


async def lost_machine(world: World) -> None:
    """Kill an agent, isolate its machine, and check when connections to it are reset."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        await start_cluster(cluster)
        clock = world.nodes["operator"].env.clock
        lost, isolated, *_ = cluster.workers
        connections = cluster.connections
        for worker in cluster.workers[1:]:
            connections.open(worker.name, lost.name)

        def is_down() -> bool:
            leader = cluster.leader()
            nodes = leader.store.tables.all(Node) if leader is not None else ()
            return any(n.name == lost.name and n.state is NodeState.DOWN for n in nodes)

        def halves_at(is_lost: bool) -> list[tuple[str, str]]:
            return [half for half in connections.halves if (half[0] == lost.name) is is_lost]

        lost.agent.crash()
        await world.eventually("the node is marked down", is_down, within_s=LOST_WITHIN_S)
        await clock.sleep(NOTICED_WITHIN_S)
        heal = inject_fault(world, isolated.agent, "cut")
        await clock.sleep(NOTICED_WITHIN_S)
        heal()
        # The isolated machine was itself considered lost in the meantime.
        if len(halves_at(False)) < len(cluster.workers) - 2:
            raise Violation(f"only {halves_at(False)} remain open, although the machine is alive")
        await clock.sleep(LOST_WITHIN_S)
        heal = inject_fault(world, lost.agent, "cut")
        await world.eventually(
            "clients notice the loss", lambda: not halves_at(False), within_s=NOTICED_WITHIN_S
        )
        heal()
        lost.agent.boot()
        await world.eventually(
            "servers notice the loss", lambda: not halves_at(True), within_s=LOST_WITHIN_S
        )
