"""A new leader waits briefly for the node that already has most of an image."""

from __future__ import annotations

import pytest

from skep.errors import CallError, Code
from skep.manager.cluster.nodeproxy.images import RECONNECT_S, first_connected
from tests.sim.environment.world import World, simulate
from tests.unit.manager.workloads.images.rows import image_node

NODES = (image_node("n1"), image_node("n2"))


@pytest.mark.parametrize(("late_s", "chosen"), [(RECONNECT_S / 2, "n1"), (2 * RECONNECT_S, "n2")])
def test_preferred_node_gets_time_to_reconnect(late_s: float, chosen: str) -> None:
    async def scenario(world: World) -> None:
        env, back_at = world.node("m1").boot(), world.now() + late_s
        selected = await first_connected(
            env, NODES, lambda id_: id_ == "n2" or world.now() > back_at
        )
        assert selected.id == chosen

    simulate("push", scenario, 0)


def test_no_connected_node_is_a_retryable_error() -> None:
    async def scenario(world: World) -> None:
        with pytest.raises(CallError, match="is not connected") as error:
            await first_connected(world.node("m1").boot(), NODES, lambda _: False)
        assert error.value.code is Code.UNAVAILABLE

    simulate("push", scenario, 0)
