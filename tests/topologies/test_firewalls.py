"""Follows docs/guides/firewalls.md with the real ufw and firewalld, both enabled too early."""

from __future__ import annotations

import contextlib
import re
import shutil
import socket
import textwrap

import pytest

from tests.support.local_cluster import ROOT, eventually
from tests.support.netns import Host, Namespace
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import PORT, TARGET, download, peer_service
from tests.topologies.lab.topology import Topology

WITHIN_S = 45.0
PRIVATE_PORT = 8200
START = {
    "ufw": "ufw --force enable",
    "firewalld": """
        mkdir -p /run/dbus
        setsid dbus-daemon --system --fork </dev/null >/var/log/dbus.log 2>&1
        setsid --fork firewalld --nofork --nopid </dev/null >/var/log/firewalld.log 2>&1
        until firewall-cmd --state; do sleep 0.2; done
    """,
}


def read_blocks(heading: str) -> list[str]:
    """Return the code blocks of a section."""
    page = (ROOT / "docs/guides/firewalls.md").read_text()
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [textwrap.dedent(block) for block in re.findall(r"\n\n((?:    .*\n)+)", section)]


def can_connect(source: Namespace, address: str, port: int) -> bool:
    with contextlib.suppress(OSError):
        source.call(lambda: socket.create_connection((address, port), 2.0)).close()
        return True
    return False


def has_egress(machine: SupervisedMachine, server: Host) -> bool:
    with server.call(lambda: socket.create_server((server.address, 0))) as listener:
        return can_connect(machine.task_namespace(), *listener.getsockname())


@pytest.mark.parametrize("firewall", START)
def test_procedure(topology: Topology, firewall: str) -> None:
    if shutil.which(firewall) is None:
        pytest.fail(f"{firewall} not found: apt-get install {firewall}")
    export, allow_nodes, allow_tasks = read_blocks(f"Set up {firewall}")
    (limit,) = (block.split()[1:] for block in read_blocks("Limit who can connect"))
    (doctor,) = (block.split()[1:] for block in read_blocks("Check the firewall"))
    m1, w1, client = topology.add_server("m1"), topology.add_server("w1"), topology.client
    assert f"{m1.address} {w1.address}" in export
    m1.skep("init", "--no-mesh")
    ports = [f"{PORT}:{TARGET}", f"{PRIVATE_PORT}:{TARGET}"]
    m1.deploy("app", {"services": {"web": peer_service(ports=ports)}})

    def serves(machine: SupervisedMachine, *nodes: str) -> bool:
        with contextlib.suppress(OSError):
            return {download(client, machine.address, timeout_s=3) for _ in range(4)} == {*nodes}
        return False

    m1.shell(START[firewall])
    assert serves(m1, "m1") == (firewall == "firewalld")
    assert not has_egress(m1, client)
    assert "docs/guides/firewalls.md" in m1.run(*doctor).stdout

    # The reader forgets the second node.
    m1.shell(f"NODES={m1.address}\n{allow_nodes}{allow_tasks}")
    assert serves(m1, "m1")
    assert has_egress(m1, client)
    token = m1.skep("join-token", "worker", "--quiet").strip()
    assert "cannot connect" in w1.run("join", token, m1.address).stderr

    m1.shell(export + allow_nodes)
    w1.shell(START[firewall] if firewall == "firewalld" else "true")
    w1.shell(export + allow_nodes + allow_tasks)
    w1.join(m1)
    eventually(lambda: serves(m1, "m1", "w1") and serves(w1, "m1", "w1"), WITHIN_S)
    assert has_egress(w1, client)
    assert not can_connect(client, m1.address, 7410)
    assert can_connect(client, m1.address, PRIVATE_PORT)
    eventually(lambda: m1.run(*doctor).returncode == 0, WITHIN_S)
    assert "docs/guides/firewalls.md" not in m1.skep(*doctor)

    m1.skep(*(word.replace("2222", str(PORT)) for word in limit))
    assert serves(m1, "m1", "w1")
    assert not can_connect(client, m1.address, PRIVATE_PORT)
    assert can_connect(m1.task_namespace(), m1.address, PRIVATE_PORT)

    m1.start_docker()
    eventually(lambda: m1.run(*doctor).returncode == 0, WITHIN_S)
    assert serves(m1, "m1", "w1")
    assert has_egress(m1, client)
    assert not can_connect(client, m1.address, PRIVATE_PORT)


def test_docker_opens_all_published_ports_despite_ufw(topology: Topology) -> None:
    m1 = topology.add_server("m1")
    m1.skep("init", "--no-mesh")
    m1.deploy("app", {"services": {"web": peer_service()}})
    m1.shell(f"ufw deny {PORT}; ufw --force enable")
    m1.start_docker()
    assert "do not apply to published ports" in m1.run("network", "doctor").stdout
    assert download(topology.client, m1.address) == "m1"
