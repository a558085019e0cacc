"""A new leader waits a little for the node that has most of an image."""

from __future__ import annotations

import pytest

from skep.errors import CallError, Code
from skep.manager.nodeproxy.images import RECONNECT_S, first_connected
from tests.sim.environment.world import World, simulate
from tests.unit.manager.images.test_copies import keeping

NODES = (keeping("n1"), keeping("n2"))


@pytest.mark.parametrize(("late_s", "chosen"), [(RECONNECT_S / 2, "n1"), (2 * RECONNECT_S, "n2")])
def test_the_best_node_has_a_moment_to_connect(late_s: float, chosen: str) -> None:
    async def scenario(world: World) -> None:
        env, back_at = world.node("m1").boot(), world.now() + late_s
        found = await first_connected(env, NODES, lambda id_: id_ == "n2" or world.now() > back_at)
        assert found.id == chosen

    simulate("push", scenario, 0)


def test_without_a_connected_node_clients_try_again() -> None:
    async def scenario(world: World) -> None:
        with pytest.raises(CallError, match="is not connected") as error:
            await first_connected(world.node("m1").boot(), NODES, lambda _: False)
        assert error.value.code is Code.UNAVAILABLE

    simulate("push", scenario, 0)
