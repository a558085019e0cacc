"""Workers of a large cluster reach a new leader over existing standby connections."""

from __future__ import annotations

import asyncio
from unittest import mock

from skep.domain.rows.authority import NODE_LIFETIME_S
from skep.manager.orchestration.dispatcher.core import liveness
from skep.runtime.env import Stream
from skep.worker.session.actor import METHOD
from skep.worker.session.standby import DEADLINE_S, INITIAL_DELAY_RANGE_S
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment import network
from tests.sim.environment.identities import new_authority
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster

BACK_WITHIN_S = 10.0


async def standby(world: World) -> None:
    """Treat a few workers as a large cluster, and kill the leader once they have standby
    connections.
    """
    world.send_datagrams()
    assert world.datagrams is not None
    world.datagrams.loss = 0.0
    first_used_at: dict[network._SimChannel, float] = {}
    original_open = network._SimChannel.open

    async def recorded_open(self: network._SimChannel, method: str, *, deadline_s: float) -> Stream:
        if method == METHOD:
            first_used_at.setdefault(self, world.now())
        return await original_open(self, method, deadline_s=deadline_s)

    with (
        errors_are_problems(world),
        mock.patch.object(network._SimChannel, "open", recorded_open),
        mock.patch.object(liveness, "RECONNECT_SPREAD_THRESHOLD", 0),
        mock.patch.object(
            liveness, "RECONNECT_SPREAD_PER_WORKER_S", liveness.MAX_RECONNECT_SPREAD_S
        ),
    ):
        cluster = SimCluster(world, authority=new_authority(NODE_LIFETIME_S))
        await start_cluster(cluster)
        await asyncio.sleep(max(INITIAL_DELAY_RANGE_S) + DEADLINE_S)
        killed_at = world.now()
        await _change_leader(world, cluster)
    if late := sum(at >= killed_at for at in first_used_at.values()):
        raise Violation(f"workers opened {late} connections after losing their leader")


async def _change_leader(world: World, cluster: SimCluster) -> None:
    old = cluster.leader()
    [name] = (name for name, manager in cluster.managers.items() if manager is old)
    world.nodes[name].crash()

    def have_reconnected() -> bool:
        leader = cluster.leader()
        sessions = None if leader is None or leader is old else leader.leader.dispatcher
        return sessions is not None and sessions.session_count == len(cluster.workers)

    await world.eventually("all workers have reconnected", have_reconnected, within_s=BACK_WITHIN_S)
