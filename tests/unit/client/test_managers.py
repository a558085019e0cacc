"""Tests for the client's manager API and for tracking changes to the set of managers."""

from __future__ import annotations

import pytest

from skep import client
from skep.client import Cluster
from skep.client.calls import REFRESH_PERIOD_S
from skep.domain.base import replace
from skep.domain.messages.control import GetClusterResponse
from skep.domain.messages.managers import ManagerRole
from tests.support.inprocess import ADDRESSES, M1, M2, M3, InProcessCluster
from tests.unit.client.scripts import run

M4 = "127.32.0.4:4000"


def test_add_transfer_leadership_and_remove(cluster: InProcessCluster) -> None:
    cluster.start(managers=3)

    async def script(sdk: Cluster) -> None:
        added = await sdk.managers.add("m4", control_address=M4, raft_address="127.32.0.4:4001")
        assert (added.name, added.role, bool(added.raft_id)) == ("m4", ManagerRole.LEARNER, True)
        assert (await sdk.managers.transfer_leadership()).name in ("m2", "m3")
        assert (await sdk.managers.transfer_leadership("m1")).name == "m1"
        assert (await sdk.managers.transfer_leadership("m3-id")).name == "m3"
        assert (await sdk.managers.remove("m1")).name == "m1"
        assert [manager.name for manager in await sdk.managers.list()] == ["m2", "m3", "m4"]
        with pytest.raises(client.NotFound, match="available managers: m2, m3, m4"):
            await sdk.managers.remove("m1")

    run(cluster, script)


@pytest.mark.slow
def test_short_prefix_matches_no_manager(cluster: InProcessCluster) -> None:
    cluster.start(managers=3)

    async def script(sdk: Cluster) -> None:
        with pytest.raises(client.NotFound):
            await sdk.managers.get("m")

    run(cluster, script)


@pytest.mark.slow
def test_long_lived_client_survives_replacement_of_all_managers(
    cluster: InProcessCluster,
) -> None:

    async def script(sdk: Cluster) -> None:
        await sdk.services.list()
        cluster.transport.edit(
            "GetCluster", GetClusterResponse, lambda response: replace(response, managers=(M3, M4))
        )
        assert {address for address, _, _ in cluster.transport.calls} <= set(ADDRESSES)
        cluster.advance(REFRESH_PERIOD_S)
        await sdk.services.list()
        cluster.transport.down |= {M1, M2, M3}
        await sdk.services.list()
        assert cluster.transport.calls[-1][0] == M4

    run(cluster, script)


def test_short_lived_client_makes_no_extra_calls(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        for _ in range(5):
            await sdk.services.list()
        assert len(cluster.transport.calls) == 5

    run(cluster, script)
