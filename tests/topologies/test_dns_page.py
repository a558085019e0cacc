"""Tests each node as docs/guides/dns.md describes. tests/drill covers the page's recipes."""

from __future__ import annotations

from tests.pages import text
from tests.support.local_cluster import ROOT, eventually
from tests.support.traefik import install_traefik
from tests.topologies.lab.topology import INTERNET, Topology
from tests.topologies.website import HTTP_ERROR, NAME, PORT, REFUSED, SERVICE, TIMEOUT, WITHIN_S

FLOATING_IP = f"{INTERNET}.200"


def test_dns_page(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init")
    w1.join(m1)
    steps = text.read(ROOT / "docs/guides/dns.md")
    commands = [step.text for step in steps if isinstance(step, text.Command)]
    [curl] = [command for command in commands if command.startswith("curl")]
    first, second = (curl.replace("192.0.2.10", server.address) for server in (w1, m1))

    def run(command: str) -> int:
        script = f"status=0; no_proxy='*' {command} >/dev/null || status=$?; echo $status"
        return int(topology.client.configure(script))

    assert run(first) == REFUSED
    m1.skep("ingress", "enable", "--program", install_traefik())
    eventually(lambda: run(first) == HTTP_ERROR, WITHIN_S, "status 404")
    m1.deploy("shop", {"services": {"web": SERVICE}})
    assert NAME in m1.skep("ingress", "ls")
    # The first address belongs to a node without a task.
    eventually(lambda: run(first) == run(second) == 0, WITHIN_S, "both nodes")

    floating = first.replace(w1.address, FLOATING_IP)
    published = f"curl -fsS --max-time 10 http://{FLOATING_IP}:{PORT}/"
    w1.configure(f"ip address add {FLOATING_IP}/32 dev eth0")
    assert (run(floating), run(published)) == (0, 0)

    w1.power_off()
    eventually(lambda: "Down" in m1.skep("node", "ls"), WITHIN_S, "the node is down")
    assert "1/1" in m1.skep("service", "ls")
    assert run(first) == TIMEOUT

    w1.configure(f"ip address delete {FLOATING_IP}/32 dev eth0")
    m1.configure(f"ip address add {FLOATING_IP}/32 dev eth0")
    # In place of the gratuitous ARP that keepalived sends.
    topology.client.configure("ip neighbor flush all")
    assert (run(floating), run(published)) == (0, 0)

    w1.power_on()
    eventually(lambda: run(first) == 0, WITHIN_S, "the node serves again")
