"""Lab nodes with their link layers, and helpers to send packets between their tasks."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import time
from collections.abc import Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from skep.domain.base import NetworkId
from skep.domain.messages.endpoints import NetworkEntry
from skep.netproxy.kernel.adapters.cleanup import clean_links
from skep.netproxy.kernel.adapters.links import UNTRIED, Links
from skep.netproxy.kernel.core.plan import KernelPlan
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.adapters.tasks import TaskNamespace
from skep.netproxy.kernel.links.core.overlays import Peer, TaskLink
from skep.netproxy.kernel.wireguard.adapters.device import Encryption
from skep.netproxy.kernel.wireguard.core import Tunnel
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Netlink
from tests.support.netns import Lab, run_in

T = TypeVar("T")

DEADLINE_S = 10.0
NO_RESPONSE_TIMEOUT_S = 0.3  # how long to wait for a response that must not arrive
IP_MTU_DISCOVER, IP_PMTUDISC_DO = 10, 2


def run_sync(work: Coroutine[Any, Any, T]) -> T:
    return asyncio.run(work)


def network(
    name: str,
    vni: int,
    subnet: str = "10.0.1.0/24",
    *,
    internal: bool = True,
    encrypted: bool = False,
) -> NetworkEntry:
    return NetworkEntry(
        network_id=NetworkId(name),
        name=name,
        vni=vni,
        subnet=subnet,
        is_internal=internal,
        is_encrypted=encrypted,
    )


def link(name: str, address: str, interface: str = "eth0") -> TaskLink:
    return TaskLink(name, address, 24, interface)


class Node:
    """A node with networks and peers that a test can change and then `apply`."""

    def __init__(
        self, lab: Lab, name: str, directory: Path, encryption: Encryption = UNTRIED
    ) -> None:
        self.lab = lab
        self.name = name
        self.address = lab.address(name)
        self.config = NodeConfig(
            f"{lab.name}-{name}", self.address, directory=directory, namespace=lab.path(name)
        )
        self.encryption = encryption
        self.links: Links = run_sync(Links.open(self.config, encryption))
        self.networks: list[NetworkEntry] = []
        self.peers: dict[str, list[Peer]] = {}
        self.tunnel: Tunnel | None = None
        self.tasks: dict[str, TaskNamespace] = {}
        self.attached: dict[str, Sequence[TaskLink]] = {}

    @property
    def plan(self) -> KernelPlan:
        peers = {
            network_id: tuple(network_peers) for network_id, network_peers in self.peers.items()
        }
        return KernelPlan(networks=tuple(self.networks), peers=peers, tunnel=self.tunnel)

    def apply(self) -> tuple[str, ...]:
        return tuple(map(str, run_sync(self.links.apply(self.plan))))

    def differences(self) -> tuple[str, ...]:
        return tuple(map(str, run_sync(self.links.differences(self.plan, self.attached))))

    def attach(self, task_id: str, *links: TaskLink) -> Path:
        network_ids = {link.network_id for link in links}
        has_egress = any(n.network_id in network_ids and not n.is_internal for n in self.networks)
        namespace = run_sync(self.links.attach(task_id, links, has_egress=has_egress))
        self.tasks[task_id] = namespace
        self.attached[task_id] = links
        return Path(namespace.path)

    def restart(self) -> None:
        """Recreate the link layer, as if its process had died."""
        run_sync(self.links.close())
        self.links = run_sync(Links.open(self.config, self.encryption))

    def remove(self) -> None:
        run_sync(self.links.close())
        clean_links(self.config)

    def interfaces(self) -> set[str]:
        """Return the interfaces in the node's own namespace."""
        return interfaces(self.config.namespace or netns.OWN)

    def sandbox(self) -> set[str]:
        return interfaces(self.config.sandbox)


@contextlib.contextmanager
def running_nodes(machine: Lab, directory: Path) -> Iterator[list[Node]]:
    """Open the link layer of every node in a lab, and clean up on exit."""
    nodes: list[Node] = []
    try:
        nodes.extend(Node(machine, name, directory) for name in machine.nodes)
        yield nodes
    finally:
        for node in nodes:
            node.remove()


def connect(nodes: Sequence[Node], networks: Sequence[NetworkEntry], tasks: dict[str, str]) -> None:
    """Set up every network on every node.

    `tasks` maps "<network> <address>" to the name of the task's node.
    """
    for node in nodes:
        node.networks = list(networks)
        node.peers = {}
        for key, node_name in tasks.items():
            name, address = key.split()
            vtep = next(other.address for other in nodes if other.name == node_name)
            node.peers.setdefault(name, []).append(Peer(address, vtep))
        assert node.apply() == ()


def interfaces(namespace: Path) -> set[str]:
    def list_names() -> set[str]:
        with Netlink() as netlink:
            return {record.name for record in messages.links(netlink)}

    return run_in(namespace, list_names)


def ping(
    namespace: Path, address: str, size: int = 56, timeout_s: float = DEADLINE_S
) -> float | None:
    """Send an ICMP echo request of `size` bytes with fragmentation disabled.

    Returns:
        The round-trip time in seconds, or None if there is no reply.

    Raises:
        OSError: The request cannot be sent.
    """

    def send_and_wait() -> float | None:
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as sock:
            sock.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)
            payload = bytes(range(256)) * (size // 256 + 1)
            request = struct.pack("!BBHHH", 8, 0, 0, 7, 1) + payload[:size]
            request = request[:2] + struct.pack("!H", checksum(request)) + request[4:]
            started = time.monotonic()
            sock.sendto(request, (address, 0))
            while (remaining_s := started + timeout_s - time.monotonic()) > 0:
                sock.settimeout(remaining_s)
                try:
                    reply, (sender, _) = sock.recvfrom(65536)
                except TimeoutError:
                    return None
                if sender == address and reply[20] == 0 and len(reply) == 28 + size:
                    return time.monotonic() - started
            return None

    return run_in(namespace, send_and_wait)


def checksum(data: bytes) -> int:
    """Return the Internet checksum used in IP and ICMP headers."""
    padded = data + b"\0" * (len(data) % 2)
    words: tuple[int, ...] = struct.unpack(f"!{len(padded) // 2}H", padded)
    total = sum(words)
    total = (total >> 16) + (total & 0xFFFF)
    return ~(total + (total >> 16)) & 0xFFFF


def serve(namespace: Path, address: str, port: int = 80) -> socket.socket:
    """Return a listening socket in a task's namespace, with a timeout on accept."""
    server = run_in(namespace, socket.create_server, (address, port))
    server.settimeout(DEADLINE_S)
    return server


def dial(namespace: Path, address: str, port: int = 80) -> socket.socket:
    return run_in(namespace, socket.create_connection, (address, port), DEADLINE_S)


def exchange(client: socket.socket, accepted: socket.socket, text: bytes) -> None:
    """Send text in both directions over an open connection."""
    accepted.settimeout(DEADLINE_S)
    client.sendall(text)
    assert accepted.recv(100) == text
    accepted.sendall(text.upper())
    assert client.recv(100) == text.upper()
