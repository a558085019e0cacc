"""Sends path probes through the kernel data plane. Implements `core.probes.Prober`.

Probes are pings, so the peer's kernel responds regardless of its release or the state of its
netproxy. Responses wait in the socket until the next round, and never wake the process; the kernel
records when they arrived. If the peer drops pings, a TCP connection attempt is refused by a rule
that precedes its firewall.
"""

from __future__ import annotations

import errno
import fcntl
import select
import socket
import struct
import time
from collections.abc import Collection, Mapping, Sequence

from skep.domain.rows.datapaths import PathTransport
from skep.netproxy.core.probes import PathProbe, Response, Signal
from skep.netproxy.kernel.ingress.core.table import PROBE_PORT
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.names import HOST_INGRESS, WIREGUARD, interface_name
from skep.netproxy.kernel.links.core.overlay_plan import (
    VXLAN_OVERHEAD,
    WIREGUARD_OVERHEAD,
    WIREGUARD_PADDING,
)
from skep.netproxy.linux.netns import run_inside

Source = tuple[str, PathTransport]

# Tasks can send pings too, so the work per round must be limited.
RECEIVED_LIMIT = 1024
RECEIVE_BUFFER_BYTES = 1 << 20
# A connection attempt stays open for this many rounds, to allow for a slow link.
FALLBACK_ROUNDS = 3
# A longer round-trip time is the result of a clock change.
RTT_LIMIT_S = 10.0

_TUNNEL_OVERHEAD = WIREGUARD_OVERHEAD + WIREGUARD_PADDING
_OVERHEAD = {
    PathTransport.VXLAN: VXLAN_OVERHEAD,
    PathTransport.WIREGUARD: _TUNNEL_OVERHEAD,
    # All nodes of a mesh have the same tunnel MTU, regardless of their interfaces.
    PathTransport.MESH: 0,
}
# These errors originate on this node, and say nothing about the peer.
_LOCAL_ERRORS = (errno.ENETUNREACH, errno.ENETDOWN, errno.ENODEV, errno.ENXIO, errno.EPERM)

# Type, code, checksum, identifier, sequence number, token, the probe's number, and the time of
# sending in nanoseconds. The rest of a ping is zeros.
_ECHO = struct.Struct("!BBHHH8sIQ")
_REPLY, _REQUEST, _IDENTIFIER, _IP_HEADER_BYTES = 0, 8, 0x736B, 20
_SMALL_BYTES = _IP_HEADER_BYTES + _ECHO.size
# A ping's sequence number is its role within a probe.
_FULL, _SMALL, _REPEATED = range(3)
_SIGNALS = (Signal.FULL, Signal.SMALL, Signal.FULL)
_SO_TIMESTAMPNS, _TIMESPEC = 35, struct.Struct("ll")
# tcpi_total_retrans in struct tcp_info.
_RETRANSMISSIONS = struct.Struct("=100xI")
_SOL_RAW, _ICMP_FILTER, _SO_RCVBUFFORCE, _SIOCGIFMTU = 255, 1, 33, 0x8921


class KernelProber:
    """Probes paths from one node. `token` is 8 random bytes that tasks cannot guess."""

    def __init__(self, config: NodeConfig, token: bytes) -> None:
        self._config = config
        self._token = token
        # The ICMP socket of each transport, and the name of its interface.
        self._sockets: dict[PathTransport, tuple[socket.socket, str]] = {}
        # Connection attempts, with the probe's number and the rounds that they have left.
        self._attempts: list[tuple[socket.socket, Source, int, int]] = []
        self._responses: list[Response] = []
        self._signals: dict[Source, Signal] = {}

    def get_port(self, transport: PathTransport) -> int:
        is_plain = transport is PathTransport.VXLAN
        return self._config.vxlan_port if is_plain else self._config.wireguard_port

    def retain(self, transports: Collection[PathTransport]) -> None:
        for transport in self._sockets.keys() - set(transports):
            self._sockets.pop(transport)[0].close()
        while self._attempts and not transports:
            self._attempts.pop()[0].close()

    def send(self, probes: Sequence[PathProbe]) -> None:
        unavailable: set[PathTransport] = set()
        for probe in probes:
            transport = probe.target.key.transport
            if transport not in unavailable:
                try:
                    self._send(probe)
                    continue
                except OSError:
                    # The interface may have been replaced, so the next round opens a new socket.
                    unavailable.add(transport)
                    self.retain(self._sockets.keys() - {transport})
            self._add((probe.target.address, transport), Signal.UNSENT)

    def collect(self) -> Mapping[Source, Signal]:
        for transport, (icmp, _) in self._sockets.items():
            self._receive(icmp, transport)
        attempts, self._attempts = self._attempts, []
        for attempt, source, number, rounds in attempts:
            poll = select.poll()
            poll.register(attempt, select.POLLOUT)
            if poll.poll(0):
                code = attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                self._finish(attempt, source, number, code)
            elif rounds > 1:
                self._attempts.append((attempt, source, number, rounds - 1))
            else:
                attempt.close()
        signals, self._signals = self._signals, {}
        return signals

    def take_responses(self) -> Sequence[Response]:
        responses, self._responses = self._responses, []
        return responses

    def _send(self, probe: PathProbe) -> None:
        """Send one path's probes. Raises OSError if this node cannot use the transport."""
        target, is_thorough, number, has_fallbacks = probe
        transport = target.key.transport
        if transport not in self._sockets:
            self._sockets[transport] = self._open(transport)
        icmp, interface = self._sockets[transport]
        # TCP negotiates the lower of the two MTUs. Either can change at any time.
        size = min(_read_mtu(icmp, interface), target.peer_mtu - _OVERHEAD[transport])
        # Random loss of one full-size ping must not look like an MTU problem.
        for role in (_FULL, _REPEATED, _SMALL) if is_thorough and size > _SMALL_BYTES else (_FULL,):
            padding = bytes(0 if role == _SMALL else max(size - _SMALL_BYTES, 0))
            ping = _build_ping(role, self._token, number) + padding
            try:
                icmp.sendto(ping, (target.address, 0))
            except BlockingIOError:
                self._add((target.address, transport), Signal.UNSENT)
            except OSError as error:
                if error.errno in _LOCAL_ERRORS:
                    raise
        for address in target.fallbacks if is_thorough or has_fallbacks else ():
            self._connect(address, (target.address, transport), number)

    def _open(self, transport: PathTransport) -> tuple[socket.socket, str]:
        if transport is PathTransport.WIREGUARD:
            name = interface_name(WIREGUARD, self._config.node)
            return run_inside(self._config.tunnel, lambda: _open_icmp(name)), name
        return run_inside(self._config.namespace, lambda: _open_icmp(HOST_INGRESS)), HOST_INGRESS

    def _connect(self, address: str, source: Source, number: int) -> None:
        attempt = run_inside(self._config.namespace, socket.socket)
        try:
            attempt.setblocking(False)
            attempt.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, HOST_INGRESS.encode())
            code = attempt.connect_ex((address, PROBE_PORT))
        except OSError:
            attempt.close()
            raise
        if code == errno.EINPROGRESS:
            self._attempts.append((attempt, source, number, FALLBACK_ROUNDS))
        else:
            self._finish(attempt, source, number, code)

    def _finish(self, attempt: socket.socket, source: Source, number: int, code: int) -> None:
        with attempt:
            info = attempt.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RETRANSMISSIONS.size)
        if code in (0, errno.ECONNREFUSED):
            self._add(source, Signal.FALLBACK)
            if _RETRANSMISSIONS.unpack(info) == (0,):
                self._responses.append(Response(source, number, None, is_fallback=True))

    def _receive(self, icmp: socket.socket, transport: PathTransport) -> None:
        for _ in range(RECEIVED_LIMIT):
            try:
                packet, ancillary, _, (address, _) = icmp.recvmsg(
                    _SMALL_BYTES, socket.CMSG_SPACE(_TIMESPEC.size)
                )
            except OSError:
                return
            if len(packet) < _SMALL_BYTES:
                continue
            kind, _, _, identifier, role, token, number, sent_at_ns = _ECHO.unpack_from(
                packet, _IP_HEADER_BYTES
            )
            if kind == _REQUEST and identifier == _IDENTIFIER:
                self._add((address, transport), Signal.HEARD)
            elif kind == _REPLY and token == self._token and role < len(_SIGNALS):
                self._add((address, transport), _SIGNALS[role])
                if role == _FULL:
                    rtt_s = _measure_rtt(sent_at_ns, ancillary[0][2]) if ancillary else None
                    self._responses.append(Response((address, transport), number, rtt_s))

    def _add(self, source: Source, signal: Signal) -> None:
        self._signals[source] = self._signals.get(source, Signal.NONE) | signal


def _open_icmp(interface: str) -> socket.socket:
    """Return a socket for pings on an interface. Raises OSError."""
    icmp = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    try:
        icmp.setblocking(False)
        icmp.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        icmp.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
        icmp.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        icmp.setsockopt(_SOL_RAW, _ICMP_FILTER, ~(1 << _REPLY | 1 << _REQUEST))
    except OSError:
        icmp.close()
        raise
    return icmp


def _read_mtu(icmp: socket.socket, interface: str) -> int:
    """Return the MTU of an interface in a socket's namespace. Raises OSError."""
    request = fcntl.ioctl(icmp, _SIOCGIFMTU, struct.pack("16s24x", interface.encode()))
    return int(struct.unpack_from("i", request, 16)[0])


def _build_ping(role: int, token: bytes, number: int) -> bytes:
    """Return an echo request. Appending zeros does not change its checksum."""
    fields = _IDENTIFIER, role, token, number, time.time_ns()
    total = int.from_bytes(_ECHO.pack(_REQUEST, 0, 0, *fields))
    return _ECHO.pack(_REQUEST, 0, -total % 0xFFFF, *fields)


def _measure_rtt(sent_at_ns: int, timespec: bytes) -> float | None:
    seconds, nanoseconds = _TIMESPEC.unpack(timespec)
    rtt_s: float = (seconds * 10**9 + nanoseconds - sent_at_ns) / 1e9
    return rtt_s if 0.0 <= rtt_s <= RTT_LIMIT_S else None
