"""Tests for encrypted networks between two lab nodes, with real WireGuard and VXLAN."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import os
import signal
import socket
import struct
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from skep.errors import Retryable
from skep.netproxy.kernel.adapters import cleanup
from skep.netproxy.kernel.adapters.cleanup import clean_links
from skep.netproxy.kernel.adapters.links import Links
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox
from skep.netproxy.kernel.links.core.names import BRIDGE, VXLAN, WIREGUARD, interface_name, tag
from skep.netproxy.kernel.links.core.overlays import Peer, Vxlan
from skep.netproxy.kernel.wireguard.adapters import device as wireguard
from skep.netproxy.kernel.wireguard.adapters.device import KEY_FILE, Encryption, prepare_encryption
from skep.netproxy.kernel.wireguard.adapters.program import PROGRAM, SOCKETS, UserspaceDriver
from skep.netproxy.kernel.wireguard.core import Change, Tunnel, TunnelPeer, encode_key, public_key
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Netlink
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import real_env
from tests.support.netns import Lab, lab, needs_namespaces, run_in
from tests.support.packets import VNI, PacketCapture, packet_socket
from tests.support.suspended import suspend
from tests.unit.netproxy.kernel.support import (
    NO_RESPONSE_TIMEOUT_S,
    Node,
    checksum,
    dial,
    exchange,
    interfaces,
    link,
    network,
    ping,
    run_sync,
    serve,
)

DRIVER, SKIP_REASON = wireguard.detect_driver() if os.geteuid() == 0 else (None, "needs root")
pytestmark = [
    pytest.mark.process,
    needs_namespaces(),
    pytest.mark.skipif(DRIVER is None, reason=SKIP_REASON),
]
needs_wireguard_go = pytest.mark.skipif(
    not isinstance(DRIVER, UserspaceDriver), reason="this machine uses the kernel's WireGuard"
)

SECRET = b"nobody else may read this"
FIRST, SECOND = "10.0.1.2", "10.0.1.3"
CLEAR = 5002
DEADLINE_S = 15.0


def eventually(condition: Callable[[], bool], timeout_s: float = DEADLINE_S) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline


def _make_device(name: str, vxlan: Vxlan, namespace_fd: int) -> None:
    """Create a VXLAN device that uses the calling thread's namespace as its underlay."""
    with Netlink() as netlink:
        netlink.execute(messages.make_vxlan(name, vxlan, namespace_fd))


def _move(name: str, namespace_fd: int) -> None:
    with Netlink() as netlink:
        netlink.execute([messages.move_link(messages.index_named(netlink, name), namespace_fd)])


def _send(address: str, data: bytes) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.sendto(data, (address, 4789))


def _broadcast(text: bytes) -> bytes:
    """Return a broadcast frame with an experimental EtherType."""
    return b"\xff" * 6 + b"\x02\x42\x0a\0\1\x63" + b"\x88\xb5" + text * 16


def _udp(source: str, target: str, data: bytes) -> bytes:
    """Return a UDP packet addressed to the VXLAN port."""
    addresses = socket.inet_aton(source) + socket.inet_aton(target)
    header = struct.pack("!BBHHHBBH", 0x45, 0, 28 + len(data), 7, 0, 64, 17, 0) + addresses
    checked = header[:10] + struct.pack("!H", checksum(header)) + header[12:]
    return checked + struct.pack("!HHHH", 9999, 4789, 8 + len(data), 0) + data


def _in_vxlan(vni: int, frame: bytes) -> bytes:
    return b"\x08\0\0\0" + vni.to_bytes(3, "big") + b"\0" + frame


def in_sandbox(pair: NodePair, *command: str) -> str:
    """Run a command in the sandbox of n1 and return its output."""
    return pair.nodes[0].lab.command(pair.nodes[0].config.sandbox, *command)


def in_tunnel(pair: NodePair, *command: str) -> str:
    """Run a command in the tunnel namespace of n1 and return its output."""
    return pair.nodes[0].lab.command(pair.nodes[0].config.tunnel, *command)


class NodePair:
    """Two nodes on an encrypted network, with a task on each and a packet capture between them."""

    def __init__(self, machine: Lab, directory: Path) -> None:
        assert DRIVER is not None
        self.keys = [bytes([number]) * 31 + b"\x40" for number in (8, 16)]
        self.nodes = [
            Node(machine, name, directory, Encryption(DRIVER, key))
            for name, key in zip(machine.nodes[:2], self.keys, strict=True)
        ]
        self.paths: list[Path] = []
        self.wire = PacketCapture(machine.path("n1"), "eth0")

    def start(self) -> None:
        secret = network("secret", 5001, encrypted=True)
        for number, node in enumerate(self.nodes):
            other = 1 - number
            node.networks = [secret]
            node.peers = {"secret": [Peer((FIRST, SECOND)[other], f"10.255.0.{other + 2}")]}
            node.tunnel = self.tunnel(number)
            assert node.apply() == ()
            self.paths.append(node.attach(f"t{number}", link("secret", (FIRST, SECOND)[number])))

    def tunnel(self, number: int, *, with_peer: bool = True) -> Tunnel:
        other = 1 - number
        peer = TunnelPeer(f"10.255.0.{other + 2}", self.nodes[other].address)
        peers = {public_key(self.keys[other]): peer} if with_peer else {}
        return Tunnel(f"10.255.0.{number + 2}", 16, peers)

    def device(self, number: int) -> str:
        return interface_name(WIREGUARD, self.nodes[number].config.node)

    def pid(self, number: int) -> int:
        """Return the PID of a node's only wireguard-go process, or 0 if there is none."""
        device = self.device(number).encode()
        pids = []
        for entry in os.listdir("/proc"):
            with contextlib.suppress(OSError):
                if entry.isdigit():
                    command = Path("/proc", entry, "cmdline").read_bytes().split(b"\0")
                    if command[1:2] == [device]:
                        pids.append(int(entry))
        assert len(pids) < 2
        return pids[0] if pids else 0

    def add_plaintext_network(self) -> list[Path]:
        """Add an unencrypted network with a task on each node."""
        clear = network("clear", CLEAR, "10.0.2.0/24")
        paths = []
        for number, node in enumerate(self.nodes):
            node.networks = [*node.networks, clear]
            node.peers["clear"] = [Peer(f"10.0.2.{3 - number}", self.nodes[1 - number].address)]
            assert node.apply() == ()
            paths.append(node.attach(f"c{number}", link("clear", f"10.0.2.{number + 2}")))
        return paths

    def can_ping(self) -> bool:
        return ping(self.paths[0], SECOND, timeout_s=NO_RESPONSE_TIMEOUT_S) is not None

    def remove(self) -> None:
        self.wire.close()
        for node in self.nodes:
            node.remove()
        eventually(lambda: not self.pid(0) and not self.pid(1))


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[NodePair]:
    # The third machine is not a cluster node.
    with lab(3) as machine:
        node_pair = NodePair(machine, tmp_path)
        try:
            node_pair.start()
            yield node_pair
        finally:
            node_pair.remove()


def test_traffic_between_nodes_is_encrypted(pair: NodePair) -> None:
    eventually(pair.can_ping)
    with serve(pair.paths[1], SECOND) as server, dial(pair.paths[0], SECOND) as client:
        accepted, _ = server.accept()
        with accepted:
            exchange(client, accepted, SECRET)
            # Send enough data to fill packets to the MTU, which must not cause fragmentation.
            client.sendall(SECRET * 4000)
            remaining = len(SECRET) * 4000
            while remaining:
                remaining -= len(accepted.recv(remaining))
    assert ping(pair.paths[0], SECOND, 1375 - 28) is not None
    with pytest.raises(OSError, match="too long"):
        ping(pair.paths[0], SECOND, 1375 - 27)
    frames = pair.wire.read()
    assert not pair.wire.has(SECRET)
    assert not pair.wire.has(SECRET.upper())
    assert pair.wire.udp(4789) == []
    assert len(pair.wire.udp(51820)) > 10
    # No packet is fragmented.
    packets = [frame for frame in frames if frame[12:14] == b"\x08\x00"]
    assert not any(int.from_bytes(packet[20:22]) & 0x3FFF for packet in packets)
    assert pair.nodes[0].differences() == ()


def test_nothing_is_sent_without_the_peers_key(pair: NodePair) -> None:
    eventually(pair.can_ping)
    pair.nodes[0].tunnel = pair.tunnel(0, with_peer=False)
    assert pair.nodes[0].apply() == ()
    pair.wire.clear()
    assert not pair.can_ping()
    assert pair.wire.udp(4789) == pair.wire.udp(51820) == []
    pair.nodes[0].tunnel = pair.tunnel(0)
    assert pair.nodes[0].apply() == ()
    eventually(pair.can_ping)


def remove_guards(pair: NodePair) -> None:
    """Let every frame through, as from a privileged task, so that only encryption is tested."""
    for node in pair.nodes:
        for name in node.sandbox():
            if name.startswith(("skt-", "skx-")):
                node.lab.command(node.config.sandbox, "tc", "qdisc", "del", "dev", name, "clsact")


def test_plaintext_packets_for_encrypted_network_are_dropped(pair: NodePair) -> None:
    """A machine that can reach a node's VXLAN port can reach only its unencrypted networks."""
    eventually(pair.can_ping)
    pair.wire.clear()
    paths = pair.add_plaintext_network()
    assert ping(paths[0], "10.0.2.3") is not None
    sent = next(f for f in pair.wire.udp(4789) if f[VNI] == CLEAR.to_bytes(3, "big"))
    remove_guards(pair)
    # Send the same packet with the VNI of each network, and capture what arrives.
    with PacketCapture(pair.nodes[1].config.sandbox) as captured:
        for number in (CLEAR, 5001):
            forged = sent[42:46] + number.to_bytes(3, "big") + sent[49:50]
            forged += _broadcast(number.to_bytes(4, "big"))
            pair.nodes[0].lab.run("n1", _send, pair.nodes[1].address, forged)
        eventually(lambda: captured.has(CLEAR.to_bytes(4, "big") * 16))
        assert not captured.has((5001).to_bytes(4, "big") * 16)


def test_packets_from_task_to_local_tunnel_address_are_dropped(pair: NodePair) -> None:
    """A task can send frames to its network's bridge."""
    remove_guards(pair)
    bridge = interface_name(BRIDGE, "secret")
    output = in_sandbox(pair, "ip", "-o", "link", "show", bridge)
    mac = bytes.fromhex(output.partition("link/ether ")[2].split()[0].replace(":", ""))
    task_mac = b"\x02\x42\x0a\0\1\2"
    for source in (FIRST, "10.255.0.3", "192.0.2.1"):
        marker = socket.inet_aton(source)
        packet = _udp(source, "10.255.0.2", _in_vxlan(5001, _broadcast(marker)))
        frame = mac + task_mac + b"\x08\0" + packet
        with PacketCapture(pair.nodes[0].config.sandbox) as captured:
            sender = run_in(pair.paths[0], packet_socket, "eth0")
            with sender:
                sender.send(frame)
            eventually(functools.partial(captured.has, frame))
            assert not any(
                captured_frame[12:14] == b"\x88\xb5" for captured_frame in captured.read()
            )


BROADCASTS = [
    pytest.param(source, target, mac, id=f"{source} to {target}")
    for source in ("0.0.0.0", "10.255.0.3")
    for target, mac in (
        ("255.255.255.255", b"\xff" * 6),
        ("224.0.0.1", b"\x01\0\x5e\0\0\1"),
    )
]


@pytest.mark.parametrize("sender", ["a task of the node", "a machine outside the cluster"])
@pytest.mark.parametrize(("source", "target", "mac"), BROADCASTS)
def test_broadcast_on_another_network_does_not_reach_encrypted_network(
    pair: NodePair, sender: str, source: str, target: str, mac: bytes
) -> None:
    """Bridges deliver broadcasts to their own namespace, whatever the claimed source address."""
    eventually(pair.can_ping)
    task, node = pair.add_plaintext_network()[0], pair.nodes[0]
    remove_guards(pair)
    forged = _udp(source, target, _in_vxlan(5001, _broadcast(b"forged")))
    frame = mac + b"\x02\x42\x0a\0\2\3" + b"\x08\0" + forged

    def send(data: bytes) -> None:
        if sender == "a task of the node":
            with run_in(task, packet_socket, "eth0") as sock:
                sock.send(data)
        else:
            node.lab.run("n3", _send, node.address, _in_vxlan(CLEAR, data))

    with (
        PacketCapture(pair.paths[0], "eth0") as captured,
        PacketCapture(node.config.sandbox) as sandbox,
    ):
        send(frame)
        eventually(functools.partial(sandbox.has, frame))
        # Wait for a later frame on the same path and for a legitimate frame, as barriers.
        send(_broadcast(b"after"))
        eventually(lambda: sandbox.has(b"after" * 16))
        with run_in(pair.paths[1], packet_socket, "eth0") as peer_socket:
            peer_socket.send(b"\x02\x42\x0a\0\1\2\x02\x42\x0a\0\1\3\x88\xb5" + b"honest" * 16)
        eventually(lambda: captured.has(b"honest" * 16))
        assert not captured.has(b"forged" * 16)
        assert not any(
            b"forged" in captured_frame
            for captured_frame in sandbox.read()
            if captured_frame[12:14] == b"\x88\xb5"
        )


def test_sandbox_has_no_listeners_and_tunnel_has_only_wireguard(
    pair: NodePair,
) -> None:
    pair.add_plaintext_network()
    assert in_sandbox(pair, "ss", "-Hlnu") == ""
    assert ":4789 " in in_tunnel(pair, "ss", "-Hlnu")
    assert interfaces(pair.nodes[0].config.tunnel) == {"lo", pair.device(0)}


@pytest.mark.parametrize("location", ["sandbox", "node"])
def test_encrypted_device_with_wrong_underlay_is_replaced(pair: NodePair, location: str) -> None:
    eventually(pair.can_ping)
    node, name = pair.nodes[0], interface_name(VXLAN, "secret")
    underlay = node.config.sandbox if location == "sandbox" else node.lab.path("n1")
    wrong = Vxlan(5001, "10.255.0.2", 4789, 1375, is_encrypted=True)
    in_sandbox(pair, "ip", "link", "delete", name)
    with netns.open_namespace(node.config.sandbox) as fd:
        run_in(underlay, _make_device, name, wrong, fd)
    in_sandbox(pair, "ip", "link", "set", name, "alias", tag(node.config.node, net="secret"))
    in_sandbox(pair, "ip", "link", "set", name, "master", interface_name(BRIDGE, "secret"), "up")
    pair.wire.clear()
    assert not pair.can_ping()
    assert pair.wire.udp(4789) == []
    assert "network secret: conflicting VXLAN device" in node.differences()
    assert node.apply() == ()
    assert node.differences() == ()
    eventually(pair.can_ping)


def test_missing_tunnel_is_recreated(pair: NodePair) -> None:
    eventually(pair.can_ping)
    node = pair.nodes[0]
    run_in(node.lab.path("n1"), netns.remove, node.config.tunnel)
    eventually(lambda: "WireGuard: device is missing" in node.differences())
    # The kernel takes a while to destroy an unused namespace.
    eventually(lambda: not pair.can_ping())
    assert pair.wire.udp(4789) == []
    assert node.apply() == ()
    eventually(pair.can_ping)
    assert node.differences() == ()


@needs_wireguard_go
def test_dead_wireguard_go_is_detected_and_restarted(pair: NodePair) -> None:
    eventually(pair.can_ping)
    os.kill(pair.pid(0), signal.SIGKILL)
    eventually(lambda: pair.nodes[0].differences() == ("WireGuard: device is missing",))
    pair.wire.clear()
    assert not pair.can_ping()
    assert pair.wire.udp(4789) == []
    assert pair.nodes[0].apply() == ()
    eventually(pair.can_ping)
    assert pair.nodes[0].differences() == ()


def reports_unresponsive(text: str) -> bool:
    return "is not responding" in text


@needs_wireguard_go
def test_hung_wireguard_go_is_replaced_quickly(pair: NodePair) -> None:
    eventually(pair.can_ping)
    node, pid = pair.nodes[0], pair.pid(0)
    suspend(pid)
    assert any(map(reports_unresponsive, node.differences()))
    assert node.apply() == ()
    assert pair.pid(0) not in (0, pid)
    eventually(pair.can_ping)
    assert node.differences() == ()


@needs_wireguard_go
def test_wireguard_go_without_its_socket_is_replaced(pair: NodePair) -> None:
    eventually(pair.can_ping)
    node, pid = pair.nodes[0], pair.pid(0)
    suspend(pid)
    (SOCKETS / f"{pair.device(0)}.sock").unlink()
    assert any(map(reports_unresponsive, node.differences()))
    assert node.apply() == ()
    assert pair.pid(0) not in (0, pid)
    eventually(pair.can_ping)


@needs_wireguard_go
def test_hung_wireguard_go_is_cleaned_up(pair: NodePair) -> None:
    node, pid = pair.nodes[0], pair.pid(0)
    suspend(pid)
    run_sync(node.links.close())
    clean_links(node.config)
    assert not pair.pid(0)
    assert not (SOCKETS / f"{pair.device(0)}.sock").exists()
    pair.paths.clear()
    node.links = run_sync(Links.open(node.config, node.encryption))


@needs_wireguard_go
def test_leftover_device_is_removed(pair: NodePair) -> None:
    """It may be left by a netproxy that crashed before moving it."""
    node, name = pair.nodes[0], pair.device(0)
    run_sync(node.links.detach("t0"))
    node.networks, node.peers, node.tunnel = [], {}, None
    assert node.apply() == ()
    node.lab.command(node.lab.path("n1"), PROGRAM, name)
    node.restart()
    assert node.apply() == ()
    assert name not in node.interfaces() | node.sandbox()
    assert not pair.pid(0)


@needs_wireguard_go
def test_leftover_device_is_replaced(pair: NodePair) -> None:
    node, name = pair.nodes[0], pair.device(0)
    source = node.config.tunnel
    with netns.open_namespace(node.lab.path("n1")) as fd:
        run_in(source, _move, name, fd)
    node.restart()
    assert node.apply() == ()
    assert name not in node.interfaces() | node.sandbox()
    eventually(pair.can_ping)
    assert node.differences() == ()


def test_partially_created_device_is_removed(
    pair: NodePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    eventually(pair.can_ping)
    node = pair.nodes[0]
    in_tunnel(pair, "ip", "link", "delete", pair.device(0))
    assert "WireGuard: device is missing" in node.differences()

    def fail(sandbox: Sandbox, name: str) -> None:
        if isinstance(DRIVER, UserspaceDriver):
            node.lab.command(node.lab.path("n1"), PROGRAM, name)
        raise OSError("no more of it")

    with monkeypatch.context() as patch:
        patch.setattr(type(DRIVER), "create", lambda _, *args: fail(*args))
        assert any("no more of it" in text for text in node.apply())
    assert pair.device(0) not in node.interfaces()
    assert not pair.pid(0)
    assert node.apply() == ()
    eventually(pair.can_ping)


@needs_wireguard_go
def test_wireguard_go_starts_regardless_of_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With LOG_LEVEL set, wireguard-go keeps its inherited output open and logs to it."""
    monkeypatch.setenv("LOG_LEVEL", "debug")
    monkeypatch.setenv("WG_PROCESS_FOREGROUND", "1")
    with lab(2) as machine:
        pair = NodePair(machine, tmp_path)
        try:
            pair.start()
            eventually(pair.can_ping)
        finally:
            pair.remove()


@needs_wireguard_go
def test_wireguard_go_outlives_its_parent(pair: NodePair) -> None:
    eventually(pair.can_ping)
    pid = pair.pid(0)
    pair.nodes[0].restart()
    assert pair.can_ping()
    assert pair.nodes[0].apply() == ()
    assert pair.can_ping()
    assert pair.pid(0) == pid
    assert os.getsid(pid) not in (os.getsid(0), 0)


def test_external_changes_are_detected_and_reverted(pair: NodePair) -> None:
    eventually(pair.can_ping)
    node, key = pair.nodes[0], public_key(pair.keys[1])
    unknown_key = public_key(b"\x08" * 31 + b"\x41")
    driver, sandbox = DRIVER, node.links._parts[0]
    assert driver is not None
    step = Change(
        port=1, removed=(key,), peers={unknown_key: TunnelPeer("10.255.0.9", "10.200.0.9")}
    )
    driver.configure(sandbox, pair.device(0), step)
    differences = node.differences()
    assert f"WireGuard: peer {encode_key(unknown_key)} does not belong to any node" in differences
    assert "WireGuard: listening on port 1 instead of 51820" in differences
    assert any("peer 10.200.0.2 is missing" in text for text in differences)
    in_tunnel(pair, "ip", "link", "set", pair.device(0), "mtu", "1300")
    assert any("should be up with MTU 1425" in text for text in node.differences())
    in_tunnel(pair, "ip", "addr", "flush", "dev", pair.device(0))
    assert any("and address 10.255.0.2" in text for text in node.differences())
    assert node.apply() == ()
    assert node.differences() == ()
    eventually(pair.can_ping)


def test_tunnel_address_of_a_node_can_change(pair: NodePair) -> None:
    eventually(pair.can_ping)
    first, second = pair.nodes
    first_tunnel, second_tunnel = pair.tunnel(0), pair.tunnel(1)
    first.tunnel = dataclasses.replace(first_tunnel, address="10.255.0.9")
    (peer,) = second_tunnel.peers.values()
    moved = dataclasses.replace(peer, address="10.255.0.9")
    second.tunnel = dataclasses.replace(second_tunnel, peers={public_key(pair.keys[0]): moved})
    second.peers = {"secret": [Peer(FIRST, "10.255.0.9")]}
    for node in pair.nodes:
        assert node.apply() == ()
        assert node.differences() == ()
    eventually(pair.can_ping)


def test_device_is_removed_with_the_last_encrypted_network(pair: NodePair) -> None:
    node = pair.nodes[0]
    assert pair.device(0) in interfaces(node.config.tunnel)
    run_sync(node.links.detach("t0"))
    node.networks, node.peers, node.tunnel = [], {}, None
    assert node.apply() == ()
    assert interfaces(node.config.tunnel) == {"lo"}
    eventually(lambda: not pair.pid(0) and not (SOCKETS / f"{pair.device(0)}.sock").exists())


def test_cleanup_lists_and_removes_the_device(pair: NodePair) -> None:
    node = pair.nodes[0]
    resources = node.lab.run("n1", cleanup.list_resources, node.config)
    assert f"network namespace {node.config.tunnel} (1 WireGuard device" in resources[1]
    pair.paths.clear()
    run_sync(node.links.close())
    clean_links(node.config)
    assert node.lab.run("n1", cleanup.list_resources, node.config) == ()
    assert not node.config.tunnel.exists()
    eventually(lambda: not pair.pid(0))
    node.links = run_sync(Links.open(node.config, node.encryption))


def test_node_without_encryption_support_rejects_encrypted_networks(pair: NodePair) -> None:
    node = pair.nodes[0]
    run_sync(node.links.close())
    unsupported = Encryption(unavailable_reason="it has no means")
    node.links = run_sync(Links.open(node.config, unsupported))
    node.networks = [
        *node.networks,
        network("other", 5003, "10.0.3.0/24", internal=False, encrypted=True),
    ]
    reason = "encryption is not available on this node: it has no means"
    assert node.apply() == (f"network secret: {reason}", f"network other: {reason}")
    # The existing network is left in place, so its tasks keep working.
    assert pair.can_ping()
    with pytest.raises(Retryable):
        node.attach("late", link("other", "10.0.3.2"))


def test_key_is_generated_once_and_is_private(tmp_path: Path) -> None:
    async def prepare() -> Encryption:
        disk = RealDisk(tmp_path)
        try:
            return await prepare_encryption(real_env("n1", GrpcTransport(), disk))
        finally:
            disk.close()

    first, second = asyncio.run(prepare()), asyncio.run(prepare())
    assert first.private_key == second.private_key
    assert (tmp_path / KEY_FILE).stat().st_mode & 0o777 == 0o600
    assert first.public_key is not None
    assert dict(first.notes()) == {
        "network.encryption": f"wireguard by {first.driver.description if first.driver else ''}",
        "network.wireguard-key": encode_key(first.public_key),
    }
    (tmp_path / KEY_FILE).write_bytes(b"torn")
    assert asyncio.run(prepare()).private_key != first.private_key
