"""Captures frames in a network namespace, on all interfaces or just one."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

from tests.support.netns import run_in

ETH_P_ALL = 3
IPV4, UDP = b"\x08\x00", 17
# Position of the VNI in a VXLAN frame over UDP and IPv4 without options.
VNI = slice(46, 49)


def packet_socket(interface: str = "") -> socket.socket:
    """Open a packet socket in the calling thread's namespace.

    With `interface`, it sends and receives on that interface. Otherwise it receives on all.
    """
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    if interface:
        sock.bind((interface, ETH_P_ALL))
    sock.setblocking(False)
    return sock


class PacketCapture:
    """Captures frames in both directions, since it was created or last cleared."""

    def __init__(self, namespace: Path, interface: str = "") -> None:
        self._socket = run_in(namespace, packet_socket, interface)
        self._frames: list[bytes] = []

    def __enter__(self) -> PacketCapture:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop capturing."""
        self._socket.close()

    def read(self) -> list[bytes]:
        """Return the captured frames."""
        with contextlib.suppress(BlockingIOError):
            while True:
                self._frames.append(self._socket.recv(65536))
        return self._frames

    def clear(self) -> None:
        """Discard the captured frames."""
        self.read()
        self._frames.clear()

    def has(self, part: bytes) -> bool:
        """Return whether any frame contains these bytes."""
        return any(part in frame for frame in self.read())

    def udp(self, port: int) -> list[bytes]:
        """Return the IPv4 frames sent to a UDP port."""
        port_bytes = port.to_bytes(2, "big")
        return [
            frame
            for frame in self.read()
            if frame[12:14] == IPV4 and frame[23] == UDP and frame[36:38] == port_bytes
        ]
