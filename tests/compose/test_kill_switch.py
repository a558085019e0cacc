"""A dependent of a real WireGuard client sends nothing outside the tunnel, whatever happens."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compose.cluster import Cluster, create_cluster
from tests.compose.vpn.outside import CANARY, DESTINATION, KINDS, PORT, Outside, create_outside
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.servers import DockerMachine
from tests.unit.netproxy.kernel.ingress_lab import fetch_response

PROGRAMS = Path(__file__).with_name("vpn")
DEADLINE_S = 90.0
# The containers use the machines' binaries. The dependent has no `depends_on`, and needs none.
STACK = """
x-tools: &tools
  image: {image}
  volumes: ["/usr:/usr:ro", "/bin:/bin:ro", "/lib:/lib:ro", "/lib64:/lib64:ro", "{vpn}:/vpn:ro"]
services:
  vpn:
    <<: *tools
    command: [bash, /vpn/owner.sh]
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    sysctls: {{net.ipv4.conf.all.src_valid_mark: 1}}
    ports: ["8080:8000", "6881:6881/udp"]
    environment:
      PATH: /usr/sbin:/usr/bin:/bin
      TUNNEL: "{tunnel}"
      SERVER: {server}
      SERVER_KEY: {outside.server_key}
      PRIVATE_KEY: {outside.private_key}
    healthcheck:
      test: '[ -e /tmp/ready ] && {{ [ $$TUNNEL = off ] || wg show wg0; }}'
      interval: 1s
      retries: 3
      start_period: 60s
    deploy:
      placement: {{constraints: [node.role == worker]}}
      restart_policy: {{delay: 1s}}
  app:
    <<: *tools
    command: [/usr/bin/python3, -IS, /vpn/sender.py, {canary}, {destination}, "{port}"]
    network_mode: service:vpn
  peer:
    image: {image}
    command: httpd -f
    stop_signal: SIGKILL
"""


class Scene:
    """The stack on a cluster, as seen from outside."""

    def __init__(self, cluster: Cluster, outside: Outside) -> None:
        self.cluster = cluster
        self.outside = outside
        self.project = cluster.project("media")
        self._sender = ""

    def deploy(self, tunnel: str) -> None:
        """Deploy the stack. Each value of `tunnel` except for "off" is a revision with a tunnel."""
        stack = STACK.format(
            image=BUSYBOX,
            vpn=PROGRAMS,
            tunnel=tunnel,
            server=self.cluster.client.address,
            outside=self.outside,
            canary=CANARY,
            destination=DESTINATION,
            port=PORT,
        )
        self.project.write({"compose.yaml": stack})
        self.project.skep("deploy", "-p", "media", "--wait-timeout", f"{DEADLINE_S:g}s")

    def find_owner(self) -> tuple[DockerMachine, str]:
        """Return the machine that runs the owner, and the ID of its main process there."""
        return eventually(self._list_owners, DEADLINE_S, "a running owner")[0]

    def _list_owners(self) -> list[tuple[DockerMachine, str]]:
        script = 'docker inspect -f "{{.State.Pid}}" $(docker ps -q -f name=media_vpn)'
        results = ((node, node.run("sh", "-c", script)) for node in self.cluster.nodes[1:])
        pids = [(node, run.stdout.decode().strip()) for node, run in results]
        return [(node, pid) for node, pid in pids if pid.isdecimal()]

    def expect_traffic(self, step: str, *, is_replaced: bool = True) -> None:
        """Wait for all kinds of traffic in the tunnel, and assert that none has been outside it."""
        print(step)
        client, manager = self.cluster.client, self.cluster.manager

        def find_sender() -> str:
            assert self.outside.read_leaks() == {}, step
            sender = client.call(fetch_response, manager.address, 8080)
            is_expected = (sender != self._sender) == is_replaced
            return sender if is_expected and sender in self.outside.tunneled else ""

        try:
            self._sender = eventually(find_sender, DEADLINE_S, f"the published port after {step}")
        except AssertionError as error:
            error.add_note(self._describe())
            raise
        counts = self.outside.tunneled[self._sender]
        before = {kind: counts[kind] for kind in KINDS}

        def is_flowing() -> bool:
            return all(counts[kind] > before[kind] + 3 for kind in KINDS)

        eventually(is_flowing, DEADLINE_S, f"traffic in the tunnel after {step}")
        assert self.outside.read_leaks() == {}, step

    def _describe(self) -> str:
        """Return each node's response, and the sockets, which show whether the sender is stuck."""
        call = self.cluster.client.call
        responses = [call(fetch_response, node.address, 8080) for node in self.cluster.nodes]
        sockets = "".join(
            node.run("nsenter", f"--target={pid}", "--net", "ss", "-tuan").stdout.decode()
            for node, pid in self._list_owners()
        )
        return f"previous sender: {self._sender}; responses: {responses}\n{sockets}"


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Scene]:
    assert shutil.which("wg-quick"), "wg-quick not found: apt-get install wireguard-tools"
    print(f"the machines' logs are in {tmp_path}")
    with create_cluster(tmp_path) as cluster, create_outside(cluster) as outside:
        yield Scene(cluster, outside)


def test_no_packet_leaves_outside_the_tunnel(scene: Scene) -> None:
    skep = scene.project.skep
    scene.deploy("first")
    scene.expect_traffic("the first deploy")
    skep("network", "doctor")
    assert "media_peer" in skep("network", "doctor", "peer", "--from", "media_app.1")

    node, pid = scene.find_owner()
    node.execute("kill", "-KILL", pid)
    scene.expect_traffic("a crash of the owner")

    node, pid = scene.find_owner()
    node.execute("nsenter", f"--target={pid}", "--net", "ip", "link", "delete", "wg0")
    scene.expect_traffic("a crash of the tunnel")

    scene.deploy("second")
    scene.expect_traffic("an update")

    node, _ = scene.find_owner()
    node.stop_skep()
    node.execute("sh", "-c", "kill $(pgrep --full 'skep.netproxy.dns.mai[n]')")
    node.start_skep()
    scene.expect_traffic("a restart of the agent, netproxy and DNS", is_replaced=False)

    skep("node", "update", "--availability", "drain", node.name)
    scene.expect_traffic("a drain")
    assert scene.find_owner()[0] is not node

    # The other worker is drained, so the group has to return to the same machine.
    node, _ = scene.find_owner()
    node.power_off()
    node.boot()
    scene.expect_traffic("a power cut")

    # systemd stops Skep, and finally signals all remaining processes at once.
    systemctl = node.path("/usr/sbin/systemctl")
    systemctl.write_text("#!/bin/sh\necho stopping\n")
    systemctl.chmod(0o755)
    node.stop_skep()
    systemctl.unlink()
    pids = 'docker inspect -f "{{.State.Pid}}" $ids'
    node.execute(
        "sh",
        "-ec",
        f"ids=$(docker ps -q -f name=_vpn -f name=_app); kill $({pids}); docker wait $ids",
    )
    node.power_off()
    node.boot()
    scene.expect_traffic("a reboot")

    # Without the owner's rules, the capture sees every kind of traffic.
    scene.deploy("off")
    eventually(lambda: scene.outside.read_leaks().keys() == KINDS, DEADLINE_S, "leaks")
