"""Connections to the tasks of a machine whose agent is lost.

At first the machine is alive, and all of them go on. Another machine that is cut off then can't
know that. When the machine itself is cut off, the others reset their ends, and when it is back, its
own ends follow.
"""

from __future__ import annotations

from skep.domain.rows.nodes import Node, NodeState
from skep.netproxy.network.core.dead_nodes import PERIOD_S
from skep.netproxy.network.dead_nodes import PROBE_TIMEOUT_S
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import strike
from tests.sim.scenarios.updates import started

LOST_WITHIN_S = 12.0
# A machine is tried this often; then its silence has to be noticed.
NOTICED_WITHIN_S = PERIOD_S + PROBE_TIMEOUT_S + 1.0


async def lost_machine(world: World) -> None:
    """See the module."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        await started(cluster)
        clock = world.nodes["operator"].env.clock
        lost, apart, *_ = cluster.workers
        everywhere = cluster.connections
        for worker in cluster.workers[1:]:
            everywhere.open(worker.name, lost.name)

        def is_down() -> bool:
            leader = cluster.leader()
            nodes = leader.store.tables.all(Node) if leader is not None else ()
            return any(n.name == lost.name and n.state is NodeState.DOWN for n in nodes)

        def halves_at(is_lost: bool) -> list[tuple[str, str]]:
            return [half for half in everywhere.halves if (half[0] == lost.name) is is_lost]

        lost.agent.crash()
        await world.eventually("it is lost", is_down, within_s=LOST_WITHIN_S)
        await clock.sleep(NOTICED_WITHIN_S)
        heal = strike(world, apart.agent, "cut")
        await clock.sleep(NOTICED_WITHIN_S)
        heal()
        # The one that was apart was lost meanwhile.
        if len(halves_at(False)) < len(cluster.workers) - 2:
            raise Violation(f"only {halves_at(False)} are left, though the machine is alive")
        await clock.sleep(LOST_WITHIN_S)
        heal = strike(world, lost.agent, "cut")
        await world.eventually(
            "clients notice the loss", lambda: not halves_at(False), within_s=NOTICED_WITHIN_S
        )
        heal()
        lost.agent.boot()
        await world.eventually(
            "servers notice it, too", lambda: not halves_at(True), within_s=LOST_WITHIN_S
        )
