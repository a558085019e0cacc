"""What servers with public addresses do by default."""

from __future__ import annotations

import json
import socket

from tests.support.local_cluster import eventually
from tests.topologies.joining import check_rejected, check_succeeds, dropping, join_words
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.topology import Topology

SOON_S = 60.0
HTTP_PORTS = {7416, 7417}


def probe(topology: Topology, address: str) -> set[int]:
    """Return the ports of the web UI and the Docker API that accept a client on the internet."""

    def is_open(port: int) -> bool:
        with socket.socket() as sock:
            sock.settimeout(SOON_S)
            return sock.connect_ex((address, port)) == 0

    return topology.client.call(lambda: set(filter(is_open, HTTP_PORTS)))


def read_public_addresses(machine: SupervisedMachine) -> list[str]:
    agent = json.loads(machine.shell("cat /etc/skep/agent.json"))
    return list(agent["mesh_location"].get("public_addresses", ()))


def test_servers_form_a_mesh_of_public_nodes_without_flags(topology: Topology) -> None:
    m1, w1, w2 = (topology.add_server(name) for name in ("m1", "w1", "w2"))
    assert "encrypted mesh" in check_succeeds(m1, "init")
    assert ":4789" not in m1.configure("ss -uln")
    check_succeeds(m1, "init")
    assert "already manages a mesh" in m1.run("init", "--no-mesh").stderr

    joined = check_succeeds(w1, *join_words(m1))
    assert "NAT" not in joined
    assert "published ports are open on it" in joined
    assert read_public_addresses(w1) == [w1.address]

    # A stateful firewall admits only replies.
    with dropping(w2, "udp dport 51820 ct state new"):
        check_rejected(w2, *join_words(m1), "--public-addr", w2.address, saying="UDP port 51820")
        assert "as if it were behind NAT" in check_succeeds(w2, *join_words(m1))
    assert read_public_addresses(w2) == []


def test_public_managers_serve_http_only_on_request(topology: Topology) -> None:
    (m1, public), m2 = topology.add_cloud_server("m1"), topology.add_server("m2")
    m1.skep("init", "--public-addr", public)
    m2.join(m1, address=public)
    m1.skep("node", "promote", "m2")

    def probe_both() -> list[set[int]]:
        return [probe(topology, address) for address in (public, m2.address)]

    assert "--public-listeners" in m2.run("ui", "--link").stderr
    assert probe_both() == [set(), set()]
    m1.skep("cluster", "update", "--public-listeners")
    eventually(lambda: probe_both() == [HTTP_PORTS, HTTP_PORTS], SOON_S)
    assert ":7417/#login=" in m2.skep("ui", "--link")
    assert "public address of m1, m2," in m1.skep("cluster", "status")
    m1.skep("cluster", "update", "--public-listeners=false")
    eventually(lambda: probe_both() == [set(), set()], SOON_S)
    assert (m2.disk / "var/lib/skep-manager/docker.sock").is_socket()


def test_wildcard_is_narrowed_to_the_private_address(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    m1.configure("ip address add 192.168.7.1/24 dev eth0")
    m1.skep("init", "--advertise-addr", "192.168.7.1", "--listen-addr", "0.0.0.0")
    assert m1.skep("ui", "--link").startswith("https://192.168.7.1:7417/")
    assert probe(topology, m1.address) == set()
    m1.skep("cluster", "update", "--public-listeners")
    eventually(lambda: probe(topology, m1.address) == HTTP_PORTS, SOON_S)
    assert "public address of m1" in m1.skep("cluster", "status")
