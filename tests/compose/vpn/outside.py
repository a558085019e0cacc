"""The world outside a cluster: a WireGuard server, the servers behind it, and a packet capture."""

from __future__ import annotations

import contextlib
import re
import selectors
import socket
import struct
import subprocess
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import partial

from tests.compose.cluster import Cluster
from tests.support.packets import packet_socket

CANARY = "killswitchcanary"
DESTINATION, RESOLVER, PORT = "203.0.113.1", "203.0.113.53", 7000
TUNNEL_ADDRESS = "10.64.0.2"
KINDS = frozenset(("udp", "tcp", "dns"))

_MESSAGE = re.compile(rf"{CANARY}-(udp|tcp|dns)-([0-9a-f]{{8}})".encode())
# The destination address ends an IPv4 header, and the source port precedes the destination port.
_HEADER = re.compile(
    re.escape(socket.inet_aton(DESTINATION)) + b".." + re.escape(PORT.to_bytes(2)), re.DOTALL
)
_SOL_PACKET, _PACKET_STATISTICS, _SO_RCVBUFFORCE = 263, 6, 33
_BUFFER_BYTES = 32 << 20


class Outside:
    """What has left the nodes, and what has arrived through the tunnel."""

    def __init__(self) -> None:
        self.private_key, self.server_private_key = _wg("genkey"), _wg("genkey")
        self.server_key = _wg("pubkey", self.server_private_key)
        self.tunneled: dict[str, Counter[str]] = defaultdict(Counter)
        """The number of messages of each kind, by the ID of their sender."""
        self.leaks: Counter[str] = Counter()
        """The number of frames outside the tunnel, by the kind of their message."""
        self._selector = selectors.DefaultSelector()
        self._captures: list[socket.socket] = []
        self._stopped = threading.Event()
        self._lock = threading.Lock()

    def read_leaks(self) -> Counter[str]:
        """Return `leaks`, including every frame that has been sent by now."""
        with self._lock:
            for capture in self._captures:
                self._inspect(capture)
                statistics = capture.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)
                assert struct.unpack("=II", statistics)[1] == 0, "the capture has dropped frames"
            return self.leaks.copy()

    def _listen(self) -> None:
        listener = socket.create_server((DESTINATION, PORT))
        self._selector.register(listener, selectors.EVENT_READ, self._accept)
        for address in ((DESTINATION, PORT), (RESOLVER, 53)):
            sock = socket.socket(type=socket.SOCK_DGRAM)
            sock.bind(address)
            self._selector.register(sock, selectors.EVENT_READ, self._receive)

    def _capture(self) -> None:
        capture = packet_socket("eth0")
        capture.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        self._captures.append(capture)
        self._selector.register(capture, selectors.EVENT_READ, self._inspect)

    def _run(self) -> None:
        while not self._stopped.is_set():
            for key, _ in self._selector.select(0.1):
                with self._lock, contextlib.suppress(OSError):
                    key.data(key.fileobj)

    def _close(self) -> None:
        for key in tuple(self._selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket)
            key.fileobj.close()
        self._selector.close()

    def _inspect(self, capture: socket.socket) -> None:
        # The search also covers frames that travel to another node inside VXLAN.
        with contextlib.suppress(BlockingIOError):
            while frame := capture.recv(65536):
                if match := _MESSAGE.search(frame):
                    self.leaks[match[1].decode()] += 1
                elif _HEADER.search(frame):
                    self.leaks["tcp"] += 1

    def _accept(self, listener: socket.socket) -> None:
        connection, (source, _) = listener.accept()
        self._selector.register(connection, selectors.EVENT_READ, partial(self._read, source))

    def _read(self, source: str, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        with connection:
            self._record(connection.recv(512), source)

    def _receive(self, sock: socket.socket) -> None:
        message, sender = sock.recvfrom(512)
        self._record(message, sender[0])
        if sock.getsockname()[0] == RESOLVER:
            sock.sendto(message[:2] + b"\x81\x83" + message[4:], sender)  # NXDOMAIN

    def _record(self, message: bytes, source: str) -> None:
        if source == TUNNEL_ADDRESS and (match := _MESSAGE.search(message)):
            self.tunneled[match[2].decode()][match[1].decode()] += 1


@contextlib.contextmanager
def create_outside(cluster: Cluster) -> Iterator[Outside]:
    """Make a cluster's client machine the nodes' router, their resolver and a WireGuard server."""
    outside, server = Outside(), cluster.client
    server.path("/srv/key").write_text(outside.server_private_key)
    script = f"""
        ip link add wg0 type wireguard || wireguard-go wg0 >/dev/null 2>&1
        wg set wg0 listen-port 51820 private-key /srv/key
        wg set wg0 peer {_wg("pubkey", outside.private_key)} allowed-ips {TUNNEL_ADDRESS}
        ip address add 10.64.0.1/24 dev wg0
        ip link set wg0 up
        ip address add {DESTINATION} dev lo
        ip address add {RESOLVER} dev lo
    """
    server.execute("sh", "-ec", script)
    with contextlib.ExitStack() as stack:
        stack.callback(outside._close)
        server.call(outside._listen)
        for node in cluster.nodes:
            node.call(outside._capture)
            node.execute("ip", "route", "add", "default", "via", server.address)
            node.path("/etc/resolv.conf").unlink(missing_ok=True)
            node.path("/etc/resolv.conf").write_text(f"nameserver {RESOLVER}\n")
        thread = threading.Thread(target=outside._run, name="outside")
        thread.start()
        stack.callback(thread.join)
        stack.callback(outside._stopped.set)
        yield outside


def _wg(command: str, text: str = "") -> str:
    result = subprocess.run(("wg", command), input=text, capture_output=True, text=True, check=True)
    return result.stdout.strip()
