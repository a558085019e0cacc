"""The relay of a mesh fails repeatedly, as a follower or as the leader.

The first three workers share their machines' fate and node IDs with the managers, and the other two
are behind NAT. Those two must reach each other through a live manager soon after each failure, long
before the node timeout, and a manager that returns must not take the role back.
"""

from __future__ import annotations

import asyncio

from skep.domain.base import NodeId, replace
from skep.domain.mesh import MeshLocation
from skep.domain.rows.nodes import ENCRYPTION_ATTRIBUTE, WIREGUARD_KEY_ATTRIBUTE
from skep.netproxy.kernel.wireguard.core import KEY_BYTES, encode_key
from tests.sim.cluster.cluster import MANAGERS, SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.overlay import Overlay
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster

MESH_MTU = 1360
FAILOVER_S, POOR_PATH_S = 10.0, 75.0
ROUNDS = 3


async def failing_relays(world: World) -> None:
    """Cut off the relay's machine, and bring it back, several times."""
    with errors_are_problems(world):
        cluster = await _start_mesh(world)
        for _ in range(ROUNDS):
            await _fail_relay(cluster)


async def poor_relays(world: World) -> None:
    """Spoil the paths between the relay and the nodes behind NAT, which the leader cannot see."""
    with errors_are_problems(world):
        overlay = Overlay()
        cluster = await _start_mesh(world, overlay)
        await asyncio.sleep(FAILOVER_S)
        for fault in ("blocked", "lossy", "slow"):
            relay = _find_relay(cluster)
            assert relay is not None
            # With one node, the relay is not cut off from most of the cluster.
            link = cluster.workers[-1].name, str(relay.node_id)
            overlay.blocked = {link} if fault == "blocked" else set()
            overlay.loss = {link: 0.4} if fault == "lossy" else {}
            overlay.delays_s = {link: 0.4} if fault == "slow" else {}
            await world.eventually(
                f"the relay leaves a {fault} path",
                lambda old=relay: _find_relay(cluster) not in (None, old),  # type: ignore[misc]
                within_s=FAILOVER_S if fault == "blocked" else POOR_PATH_S,
            )


async def _start_mesh(world: World, overlay: Overlay | None = None) -> SimCluster:
    cluster = SimCluster(world)
    cluster.mesh_mtu = MESH_MTU
    for number, worker in enumerate(cluster.workers, start=1):
        worker.mesh, worker.overlay = MeshLocation(), overlay
        key = encode_key(bytes((number,)) * KEY_BYTES)
        worker.attributes = ((ENCRYPTION_ATTRIBUTE, "wireguard"), (WIREGUARD_KEY_ATTRIBUTE, key))
        if number <= MANAGERS:
            worker.node_id = NodeId(f"m{number}")
            # Simulated managers have names instead of the private addresses that this implies.
            worker.address = ""
            identity = world.network.identity(worker.name)
            identity.identity = replace(identity.identity, name=worker.node_id)
            worker.mesh = MeshLocation(public_addresses=(f"203.0.113.{number}",))
    client = await start_cluster(cluster)
    await client.update(node_timeout_s=600)
    await world.eventually("a relay is selected", lambda: bool(_find_relay(cluster)), within_s=30)
    return cluster


async def _fail_relay(cluster: SimCluster) -> None:
    world, rng = cluster.world, cluster.world.rng("relays")
    await asyncio.sleep(rng.uniform(0.0, 2.0))
    failed = _find_relay(cluster)
    assert failed is not None
    for machine in (failed.name, failed.node_id):
        cluster.isolate(machine)
    await world.eventually(
        "another manager relays",
        lambda: _find_relay(cluster) not in (None, failed),
        within_s=FAILOVER_S,
    )
    await asyncio.sleep(FAILOVER_S)
    successor = _find_relay(cluster)
    world.network.heal_all()
    await asyncio.sleep(2 * FAILOVER_S)
    if _find_relay(cluster) is not successor:
        world.problem("violation: the relay changed although it was working")


def _find_relay(cluster: SimCluster) -> Worker | None:
    """Return the machine that both workers behind NAT send to, if it forwards for them."""
    ends = [worker.kernel.plan.tunnel for worker in cluster.workers[MANAGERS:]]
    for manager in cluster.workers[:MANAGERS]:
        tunnel = manager.kernel.plan.tunnel
        if (
            tunnel is not None
            and tunnel.is_relay
            and all(
                end is not None
                and [peer.address for peer in end.peers.values() if peer.is_relay]
                == [tunnel.address]
                and end.address in (peer.address for peer in tunnel.peers.values())
                for end in ends
            )
        ):
            return manager
    return None
