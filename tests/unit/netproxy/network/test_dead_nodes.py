"""Tests for resetting connections to lost and removed nodes, using a recording data plane."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import cast

from skep.domain.base import NodeId
from skep.domain.messages.endpoints import NodeEntry
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.core.snapshot import ClusterSnapshot, LostNode
from skep.netproxy.network.core.dead_nodes import PERIOD_S
from skep.netproxy.network.dead_nodes import PROBE_TIMEOUT_S, DeadNodeProber
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.netproxy.network.endpoints import ME, N2, N3, WEB

NODES = {node_id: NodeEntry(node_id=node_id) for node_id in (ME, N2, N3)}


SNAPSHOT = ClusterSnapshot(1, {WEB.service_id: WEB}, NODES)


class FakeDataplane:
    """A fake data plane that records its calls. Nodes in `unresponsive` do not respond."""

    def __init__(self) -> None:
        self.connections = self
        self.unresponsive: set[NodeId] = set()
        self.calls: list[tuple[object, ...]] = []

    async def is_reachable(self, node: LostNode, deadline_s: float) -> bool:
        if node.node.node_id in self.unresponsive:
            await asyncio.sleep(deadline_s)
        return node.node.node_id not in self.unresponsive

    async def reset(self, node: LostNode, silent_s: float) -> None:
        addresses = sorted(
            address for task_addresses in node.tasks.values() for address in task_addresses
        )
        self.calls.append(("reset", node.node.node_id, silent_s, *addresses))

    async def finish(self, node_id: NodeId) -> None:
        self.calls.append(("finish", node_id))


def test_connections_to_unresponsive_node_are_reset_and_finished_when_it_returns() -> None:
    async def run(env: Env) -> None:
        plane = FakeDataplane()
        prober = DeadNodeProber(env, ME, cast("Dataplane", plane))
        prober.set_snapshot(SNAPSHOT)
        running = env.spawn("losses", prober.run())
        # This node's own agent can be reported as lost too.
        prober.report((ME, N2))
        await asyncio.sleep(1.0)
        plane.unresponsive = {N2, N3}
        await asyncio.sleep(PERIOD_S + PROBE_TIMEOUT_S)
        assert plane.calls == []
        plane.unresponsive = {N2}
        await asyncio.sleep(PERIOD_S + PROBE_TIMEOUT_S)
        reset = ("reset", N2, PROBE_TIMEOUT_S, "10.0.1.4", "10.0.1.6", "10.0.2.6")
        assert plane.calls == [reset]
        prober.report((ME,))
        await asyncio.sleep(0.1)
        assert plane.calls == [reset, ("finish", N2)]
        running.cancel()

    in_simulation(run)


def test_connections_to_removed_node_are_reset_immediately() -> None:
    async def run(env: Env) -> None:
        plane = FakeDataplane()
        prober = DeadNodeProber(env, ME, cast("Dataplane", plane))
        prober.set_snapshot(SNAPSHOT)
        running = env.spawn("losses", prober.run())
        remaining = {node_id: node for node_id, node in NODES.items() if node_id != N3}
        prober.set_snapshot(replace(SNAPSHOT, nodes=remaining))
        await asyncio.sleep(0.1)
        assert plane.calls == [("reset", N3, 0.0, "10.0.1.5"), ("finish", N3)]
        running.cancel()

    in_simulation(run)


def test_lost_node_on_a_poor_path_gets_longer_to_respond() -> None:
    async def run(env: Env) -> None:
        plane = FakeDataplane()
        plane.unresponsive = {N2}
        prober = DeadNodeProber(env, ME, cast("Dataplane", plane), lambda node_id: 8.0)
        prober.set_snapshot(SNAPSHOT)
        running = env.spawn("losses", prober.run())
        prober.report((N2,))
        await asyncio.sleep(PROBE_TIMEOUT_S + 7.0)
        assert plane.calls == []
        await asyncio.sleep(2.0)
        assert [call[:2] for call in plane.calls] == [("reset", N2)]
        running.cancel()

    in_simulation(run)
