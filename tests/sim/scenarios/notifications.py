"""A node fails and recovers while leaders crash and one channel is unreachable.

Each channel must receive one notification for the failure and one for the recovery, in order. A
delivery may be repeated with the same ID. Heartbeats must stop when the managers lose their quorum.
"""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.spec.service import Placement, RunSpec, ServiceSpec, TaskSpec
from skep.manager.controllers.notifications.adapters import sender
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster
from tests.support.inbox import URL, Inbox

NOTIFIED_WITHIN_S = 60.0
EXPECTED = ["Node w1 is down", "Node w1 has recovered"]
PINNED = Placement(constraints=("node.hostname==w1",))
SPEC = ServiceSpec(name="db", task=TaskSpec(run=RunSpec(command=("serve",)), placement=PINNED))


async def notifications(world: World) -> None:
    """Crash a worker and then several leaders, and check what each channel has received."""
    inbox, rng = Inbox(), world.rng("notifications")
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sender, "send", inbox.send)
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        for name in ("webhook", "flaky", "ping"):
            await client.notifications.add(f"{URL}/{name}", name=name, heartbeat=name == "ping")
        inbox.broken.add("flaky")
        await client.wait_converged([(await client.services.create(SPEC)).id], timeout_s=60)
        agent, crashed_at = cluster.workers[0].agent, world.now()
        agent.crash()
        await restart_leader(cluster, rng.uniform(0.0, 25.0))
        remaining_s = crashed_at + NOTIFIED_WITHIN_S - world.now()
        await world.eventually("it is reported", lambda: bool(inbox.titles()), within_s=remaining_s)
        await restart_leader(cluster, rng.uniform(0.0, 1.0))
        await asyncio.sleep(40.0)
        agent.boot()
        await restart_leader(cluster, rng.uniform(0.0, 15.0))
        inbox.broken.clear()
        await asyncio.sleep(30.0)
        for name in ("webhook", "flaky"):
            titles = list({message.id: message.title for message in inbox.messages[name]}.values())
            if titles != EXPECTED:
                world.problem(f"violation: unexpected notifications for {name}: {titles}")
        await _check_heartbeats(cluster, inbox)


async def restart_leader(cluster: SimCluster, delay_s: float) -> None:
    """Crash the leader after a delay, and boot it again."""
    await asyncio.sleep(delay_s)
    await cluster.world.eventually("a leader exists", lambda: bool(cluster.leader()), within_s=20)
    name = next(name for name, node in cluster.managers.items() if node is cluster.leader())
    cluster.world.nodes[name].crash()
    await asyncio.sleep(2.0)
    cluster.world.nodes[name].boot()


async def _check_heartbeats(cluster: SimCluster, inbox: Inbox) -> None:
    for name in [name for name, node in cluster.managers.items() if node is not cluster.leader()]:
        cluster.world.nodes[name].crash()
    for worker in cluster.workers:
        worker.agent.crash()
        worker.proxy.crash()
    await asyncio.sleep(1.0)
    count = inbox.heartbeats
    await asyncio.sleep(61.0)
    if not count or inbox.heartbeats != count:
        cluster.world.problem("violation: heartbeats do not reflect the quorum")
