"""What servers with public addresses do by default."""

from __future__ import annotations

import json

from tests.topologies.joining import check_rejected, check_succeeds, dropping, join_words
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.topology import Topology


def read_public_addresses(machine: SupervisedMachine) -> list[str]:
    agent = json.loads(machine.shell("cat /etc/skep/agent.json"))
    return list(agent["mesh_location"].get("public_addresses", ()))


def test_servers_form_a_mesh_of_public_nodes_without_flags(topology: Topology) -> None:
    m1, w1, w2 = (topology.add_server(name) for name in ("m1", "w1", "w2"))
    assert "encrypted mesh" in check_succeeds(m1, "init")
    assert ":4789" not in m1.configure("ss -uln")
    check_succeeds(m1, "init")
    assert "already manages a mesh" in m1.run("init", "--no-mesh").stderr

    assert "NAT" not in check_succeeds(w1, *join_words(m1))
    assert read_public_addresses(w1) == [w1.address]

    # A stateful firewall admits only replies.
    with dropping(w2, "udp dport 51820 ct state new"):
        check_rejected(w2, *join_words(m1), "--public-addr", w2.address, saying="UDP port 51820")
        assert "as if it were behind NAT" in check_succeeds(w2, *join_words(m1))
    assert read_public_addresses(w2) == []
