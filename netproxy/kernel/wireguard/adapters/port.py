"""Detects that another program, typically the user's own VPN, has the WireGuard port."""

from __future__ import annotations

import contextlib
import errno
import socket
from collections.abc import Iterator


def is_udp_port_taken(port: int) -> bool:
    """Return whether a socket is bound to a UDP port, at any IPv4 or IPv6 address."""
    for family in (socket.AF_INET6, socket.AF_INET):
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                if family == socket.AF_INET6:
                    probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
                probe.bind(("", port))
                return False
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return True
    return False


def describe_conflict(port: int) -> str:
    """Return the reason and the remedies for a node that cannot bind its WireGuard port."""
    return (
        f"UDP port {port} is in use by another program, such as a VPN; move that program to "
        'another port, or set "wireguard-port" to the same free port in /etc/skep/netproxy.json '
        "on every node and run systemctl restart skep-netproxy"
    )


class ListenPort:
    """Tracks whether this node's WireGuard device has its port, or could get it."""

    def __init__(self, number: int, *, is_bound: bool) -> None:
        self._number = number
        self._is_bound = is_bound
        self._is_binding = False
        self._is_taken = False

    @contextlib.contextmanager
    def binding(self) -> Iterator[None]:
        """Enclose the setup of the device, and explain an error that a port conflict causes."""
        self._is_binding = True
        try:
            yield
            self._is_bound = True
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                # The device may have bound the port before the failure.
                self._is_bound = True
                raise
            self._is_bound, self._is_taken = False, True
            raise OSError(describe_conflict(self._number)) from error
        finally:
            self._is_binding = False

    def release(self) -> None:
        """Record that the device has been deleted."""
        self._is_bound = False

    def find_conflict(self) -> str:
        """Return why the port is unavailable, or "" if it is available. Thread-safe."""
        if not self._is_binding:
            self._is_taken = not self._is_bound and is_udp_port_taken(self._number)
        return describe_conflict(self._number) if self._is_taken else ""
