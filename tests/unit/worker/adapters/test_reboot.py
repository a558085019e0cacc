"""Which agents may reboot their machine, and how they report a failure."""

from __future__ import annotations

from pathlib import Path

from skep.domain.base import Pairs
from skep.domain.messages.session import NodeDirective
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import Availability, NodeReboot
from skep.worker.adapters.reboot import Rebooter, owns_machine
from tests.sim.environment.world import World, simulate


def test_agent_of_a_local_cluster_does_not_own_the_machine(tmp_path: Path) -> None:
    assert not owns_machine(tmp_path / "etc/skep/agent.json")


def test_order_is_carried_out_once_and_only_for_this_boot() -> None:
    reports: list[Pairs] = []

    async def fail() -> str:
        return "inhibited"

    async def scenario(world: World) -> None:
        env = world.node("w1").boot()
        rebooter = Rebooter(env, "now", fail, reports.append)
        for id_, boot_id in (("a", "earlier"), ("b", ""), ("c", "now"), ("c", "now")):
            order = NodeReboot(
                id=id_,
                availability=Availability.ACTIVE,
                boot_id=boot_id,
                principal=CLUSTER_PRINCIPAL,
            )
            rebooter.apply_directive(NodeDirective(reboot=order))
        await env.clock.sleep(1.0)

    simulate("reboot", scenario, 0)
    assert reports == [(("reboot", "supported"), ("reboot.error", "c: inhibited"))]
