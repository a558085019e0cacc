"""The two mesh topologies that run in CI. `test_mesh.py` has the others."""

from __future__ import annotations

import pytest

from tests.support.local_cluster import eventually
from tests.topologies.lab.mesh import CONVERGE_S, Mesh
from tests.topologies.lab.topology import INTERNET, Topology

pytestmark = pytest.mark.smoke


def test_workers_behind_separate_nats_are_relayed(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    w1, w2 = (
        topology.add_home_server(name, topology.add_nat(f"{name}-nat", is_random=True))
        for name in ("w1", "w2")
    )
    assert w1.address == w2.address
    mesh = Mesh(topology, m1, "--node-timeout", "1m")
    mesh.join(w1)
    mesh.join(w2)
    mesh.deploy()
    mesh.check()
    assert mesh.describe_paths() == {
        "m1": ["direct to w1, w2", "this node is the relay"],
        "w1": ["direct to m1", "relayed via m1 to w2"],
        "w2": ["direct to m1", "relayed via m1 to w1"],
    }
    # The doctor has audited the relay. Its host's forward chain does not apply to the tunnel.
    m1.drop("meta l4proto { tcp, udp, icmp }", hook="forward")
    with mesh.command_task(w1) as task:
        assert task.find_peers().keys() == {"m1", "w1", "w2"}


def test_tasks_survive_a_new_public_address_of_the_nat(topology: Topology) -> None:
    m1, nat = topology.add_server("m1"), topology.add_nat("nat")
    w1 = topology.add_home_server("w1", nat)
    mesh = Mesh(topology, m1, "--node-timeout", "1m", has_docker=False)
    mesh.join(w1)
    mesh.deploy()
    eventually(mesh.serves_everywhere, CONVERGE_S)
    tasks = mesh.list_tasks()
    with mesh.command_task(m1) as task:
        address = task.find_peers()["w1"]
        nat.change_address(f"{INTERNET}.200")
        # WireGuard's own keepalive would take up to 25 s.
        eventually(lambda: task.can_reach(address), 5.0, "the manager reaches the new address")
    # The agent's TCP connection takes longer to fail than the tunnel takes to recover.
    eventually(lambda: m1.run("exec", tasks["w1"], "true").returncode == 0, CONVERGE_S)
    mesh.check()
    assert mesh.list_tasks() == tasks
