"""Compare the throughput between two tasks in a mesh with plain WireGuard. Requires root.

Both tunnels connect the same two machines directly, with the same implementation and MTU. The mesh
also carries VXLAN's 50 bytes in each packet, and passes through the tasks' bridges.
"""

from __future__ import annotations

import base64
import secrets
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path

from bench.net.figures import parse_iperf
from bench.report import Effort, Row, paired, run, skipped, with_min_ratio
from skep.domain.mesh import DEFAULT_MTU
from skep.netproxy.kernel.wireguard import core
from tests.support import netns
from tests.support.local_cluster import eventually
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.mesh import CONVERGE_S, Mesh
from tests.topologies.lab.topology import Topology

METRIC = "mesh: throughput, one stream"
MIN_RATIO = 0.8
TOOLS = ("iperf3", "tini", "wg", "wireguard-go")
PLAIN_PORT, PLAIN_ADDRESSES = 51821, ("192.168.77.1", "192.168.77.2")
# The shell prefix that enters the namespace of a machine's only task.
IN_TASK = "nsenter --net=$(echo /run/skep/*/netns/*)"


def main() -> None:
    """Run the benchmark and print its results."""
    run("mesh", "compare the throughput of a mesh with plain WireGuard", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Start a mesh of two machines, and yield the row."""
    missing = ", ".join(tool for tool in TOOLS if shutil.which(tool) is None)
    if reason := netns.unavailable_reason() or (missing and f"{missing} not found"):
        yield skipped(METRIC, reason)
        return
    with tempfile.TemporaryDirectory() as directory:
        topology = Topology(Path(directory))
        try:
            yield _compare(topology, effort)
        finally:
            topology.remove()


def _compare(topology: Topology, effort: Effort) -> Row:
    client, server = topology.add_server("m1"), topology.add_server("w1")
    mesh = Mesh(topology, client, "--node-timeout", "1m", has_docker=False)
    mesh.join(server, "--public-addr", server.address)
    mesh.deploy()
    eventually(mesh.serves_everywhere, CONVERGE_S)
    with mesh.command_task(client) as task:
        address = task.find_peers()[server.name]
    driver = _connect_plain(client, server)
    server.shell(f"iperf3 -s -D; {IN_TASK} iperf3 -s -D")
    for prefix in ("", IN_TASK):
        eventually(lambda p=prefix: ":5201" in server.shell(f"{p} ss -tln"), 10.0)  # type: ignore[misc]
    amount = effort.select("-t 5", "-t 2", "-n 4M")

    def transfer(prefix: str, host: str) -> float:
        return parse_iperf(client.shell(f"{prefix} iperf3 --json {amount} -c {host}"))[0]

    pairs = [
        (transfer(IN_TASK, address), transfer("", PLAIN_ADDRESSES[1]))
        for _ in range(effort.select(10, 3, 1))
    ]
    row = Row(METRIC, "Gbit/s", None, "plain WireGuard", note=f"{driver}, MTU {DEFAULT_MTU}")
    row = paired(row, [ours for ours, _ in pairs], [theirs for _, theirs in pairs])
    return with_min_ratio(row, None if effort is Effort.ONCE else MIN_RATIO)


def _connect_plain(*machines: SupervisedMachine) -> str:
    """Connect two machines with the implementation that netproxy prefers, and return its name."""
    keys = [core.clamp(secrets.token_bytes(core.KEY_BYTES)) for _ in machines]
    driver = ""
    for own, other in ((0, 1), (1, 0)):
        driver = machines[own].shell(
            f"echo {base64.b64encode(keys[own]).decode()} >/run/plain.key\n"
            "if ip link add plain type wireguard; then echo kernel\n"
            "else wireguard-go plain >/dev/null 2>&1; echo wireguard-go; fi\n"
            f"wg set plain private-key /run/plain.key listen-port {PLAIN_PORT} "
            f"peer {core.encode_key(core.public_key(keys[other]))} "
            f"endpoint {machines[other].address}:{PLAIN_PORT} "
            f"allowed-ips {PLAIN_ADDRESSES[other]}\n"
            f"ip address add {PLAIN_ADDRESSES[own]}/24 dev plain\n"
            f"ip link set plain mtu {DEFAULT_MTU} up"
        )
    return driver.strip()


if __name__ == "__main__":
    main()
