"""Tests for probing whether the machine of a lost node still responds."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.endpoints import NodeEntry
from skep.netproxy.core.snapshot import LostNode
from skep.netproxy.kernel.adapters import connections
from skep.netproxy.kernel.core.plan import KernelPlan
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.netproxy.kernel.snapshots import INGRESS, NETWORKS

NODE = NodeEntry(node_id=NodeId("n2"), address="192.0.2.3", ingress_address="10.255.0.3")
LOST = LostNode(NODE, {INGRESS: frozenset(("10.255.1.12",))})
TARGETS = {("192.0.2.3", 7415), ("10.255.0.3", 9), ("10.255.1.12", 9)}


@pytest.mark.parametrize("responding", [None, *sorted(TARGETS)])
def test_machine_is_alive_if_any_of_its_addresses_responds(
    monkeypatch: pytest.MonkeyPatch, responding: tuple[str, int] | None
) -> None:
    tried: set[tuple[str, int]] = set()

    async def is_alive(address: str, port: int, deadline_s: float) -> bool:
        tried.add((address, port))
        if (address, port) != responding:
            await asyncio.sleep(deadline_s)
        return (address, port) == responding

    async def run(env: Env) -> None:
        monkeypatch.setattr(connections, "is_alive", is_alive)
        plan = KernelPlan(ingress=NETWORKS[INGRESS])
        task_connections = connections.TaskConnections(env, lambda: (plan, {}))
        assert await task_connections.is_reachable(LOST, 2.5) == (responding is not None)
        assert tried == TARGETS
        # A node may not have reported its address yet. "" would be this machine.
        tried.clear()
        await task_connections.is_reachable(LostNode(replace(NODE, address=""), LOST.tasks), 2.5)
        assert ("", 7415) not in tried

    in_simulation(run)
