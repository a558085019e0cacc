"""Rootless networking: the whole relay data plane, as an unprivileged user."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.spec.service import EndpointMode, NetworkUse, Protocol
from tests.support import netpeer
from tests.support.local_cluster import LocalCluster
from tests.support.netcluster import Net, ingress, net_cluster

# In this user namespace, root loses its privileges but can still read its files.
PREFIX = ("unshare", "--user", "--map-user=1000", "--map-group=1000") if os.geteuid() == 0 else ()
WITHOUT = subprocess.run((*PREFIX, "true"), capture_output=True, text=True, check=False)

pytestmark = [
    pytest.mark.skipif(
        WITHOUT.returncode != 0, reason=f"user namespaces are unavailable: {WITHOUT.stderr}"
    ),
]


@pytest.fixture(scope="module")
def net(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Net]:
    home = tmp_path_factory.mktemp("rootless")
    with net_cluster("relay", home, "--managers", "1", prefix=PREFIX) as net:
        yield net


def test_dns_vips_and_ports_work_without_root(net: Net) -> None:
    front, port = net.network(), net.port()
    publish = [ingress(port), ingress(port, Protocol.UDP)]
    use = NetworkUse(network=front, aliases=("www",))
    direct = replace(net.spec("direct", on=[front]), endpoint_mode=EndpointMode.DNSRR)
    echo, direct_name = net.start(net.spec("echo", on=[use], replicas=2, publish=publish), direct)
    agent = net.agent(front)

    (vip,) = agent.names(echo)
    assert agent.names("www") == [vip]
    assert len(agent.names(f"tasks.{echo}")) == 2
    assert agent.names(direct_name) == agent.names(f"tasks.{direct_name}")
    assert agent.is_unknown("nobody")
    names = {f"{echo}.1", f"{echo}.2"}
    assert set(agent.greeted(echo, 6)) == names
    assert {words[0] for words in agent.do("udp", host=echo, port=7000, count=6)} == names
    for node in net.workers:
        address = net.addresses[node]
        assert {netpeer.greet(address, port)[0] for _ in range(6)} == names
        assert {netpeer.ask_udp(address, port)[0] for _ in range(6)} == names
    assert net.problems() == []


def test_dns_server_is_passed_in_environment(net: Net) -> None:
    front = net.network()
    agent = net.agent(front)
    (pid,) = net.pids(agent.name).values()
    variables = Path(f"/proc/{pid}/environ").read_text().split("\0")
    (dns,) = (variable for variable in variables if variable.startswith("SKEP_DNS="))
    assert dns.endswith(":5300")
    assert agent.names(agent.name)


def test_kernel_plane_reports_that_it_requires_root(tmp_path: Path) -> None:
    result = LocalCluster(tmp_path, PREFIX).run("local", "up", "--plane", "kernel")
    assert result.returncode != 0
    assert "root" in result.stderr
    assert "--plane" in result.stderr
