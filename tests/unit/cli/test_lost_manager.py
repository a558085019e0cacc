"""The addresses that a cluster hands out after it has lost a manager."""

from __future__ import annotations

import pytest

from skep.api import codec
from skep.domain.messages.control import GetClusterRequest, GetClusterResponse
from tests.support.inprocess.shell import Shell


@pytest.mark.slow
def test_lost_manager_is_not_handed_out(shell: Shell) -> None:
    cluster = shell.cluster
    cluster.start(managers=3)
    lost = cluster.node("m1").control_address
    cluster.kill_node("m1")
    assert shell.skep("join-token worker") == 0, shell.err
    assert shell.out.split()[-1] in cluster.managers
    # Login links use the first of these addresses, and credentials files list them all.
    request = codec.encode(GetClusterRequest())
    for address in cluster.managers:
        call = cluster.channel(address).call("skep.v1.Control/GetCluster", request, deadline_s=5)
        addresses = codec.decode(GetClusterResponse, cluster.run(call)).managers
        assert addresses[0] in cluster.managers
        assert sorted(addresses) == sorted((lost, *cluster.managers))
