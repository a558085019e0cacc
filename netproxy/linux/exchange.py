"""Sends and receives the probes of `skep.domain.messages.preflight`.

The UDP ports belong to VXLAN and WireGuard devices, or to a Swarm, so probes are received on raw
sockets. These see a packet only after the firewall has accepted it. A probe starts with eight zero
bytes, which neither protocol accepts, and its content cannot be chosen by the candidate.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import hashlib
import socket
import struct
from collections.abc import Callable, Coroutine
from typing import Any

from skep.domain.messages.preflight import (
    EXCHANGE_S,
    ExchangeResult,
    PortCheck,
    PortPurpose,
    ProbeArrival,
    ProbeExchange,
)
from skep.runtime import packetinfo
from skep.runtime.routes import is_local_address

PERIOD_S = 0.25
# Limits the traffic that joining machines can make this node send.
CONCURRENT_LIMIT = 32
# A reply goes to an unverified source address, so it is no larger than the probe, and rare.
REPLIES_LIMIT = 16
READ_BATCH_SIZE = 64

_UDP = struct.Struct("!HHHH")
# Zeros, the token's digest, the check's number, and whether this is a reply.
_PROBE = struct.Struct("!8x16sH?")
_SO_ATTACH_FILTER, _IP_MTU_DISCOVER, _IP_PMTUDISC_DONT = 26, 10, 0


class Prober:
    """One machine's part in an exchange, which runs for the duration of a `with` block.

    It requires a running event loop. Entering raises OSError if raw sockets are unavailable.
    """

    def __init__(self, exchange: ProbeExchange) -> None:
        self._exchange = exchange
        self._digest = hashlib.sha256(exchange.token.encode()).digest()[:16]
        self._incoming = {
            check.number: check
            for check in exchange.checks
            if check.is_inbound == exchange.is_candidate
        }
        self._outgoing = [check for check in exchange.checks if check.number not in self._incoming]
        self._arrivals: dict[int, ProbeArrival] = {}
        self._taken_ports: list[int] = []
        self._replies = 0
        self._resources = contextlib.ExitStack()

    def __enter__(self) -> Prober:
        try:
            self._listen()
        except BaseException:
            self._resources.close()
            raise
        for check in self._outgoing:
            self._spawn(self._send(check) if check.purpose.is_udp else self._connect(check))
        return self

    def __exit__(self, *error: object) -> None:
        self._resources.close()

    @property
    def result(self) -> ExchangeResult:
        """Everything that has been observed so far."""
        return ExchangeResult(
            arrivals=tuple(self._arrivals.values()), taken_ports=tuple(self._taken_ports)
        )

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._resources.callback(asyncio.create_task(work).cancel)

    def _watch(self, sock: socket.socket, read: Callable[[socket.socket], None]) -> None:
        loop = asyncio.get_running_loop()
        sock.setblocking(False)
        loop.add_reader(sock.fileno(), read, sock)
        self._resources.callback(loop.remove_reader, sock.fileno())

    # ------------------------------------------------------------------------------ receiving

    def _listen(self) -> None:
        has_udp = any(check.purpose.is_udp for check in self._exchange.checks)
        for family in (socket.AF_INET, socket.AF_INET6) if has_udp else ():
            try:
                raw = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_UDP)
            except OSError:
                if family == socket.AF_INET:
                    raise
                continue  # IPv6 is disabled.
            self._resources.enter_context(raw)
            _attach_filter(raw, self._digest)
            packetinfo.enable(raw)
            self._watch(raw, self._read_datagrams)
        listeners = {
            (self._listen_host(check), check.local_port)
            for check in self._incoming.values()
            if not check.purpose.is_udp
        }
        for host, port in sorted(listeners):
            try:
                server = socket.create_server((host, port), family=_family(host))
            except OSError:
                self._taken_ports.append(port)
                continue
            self._watch(self._resources.enter_context(server), self._accept)

    def _listen_host(self, check: PortCheck) -> str:
        is_manager_port = check.purpose in (PortPurpose.CONTROL, PortPurpose.RAFT)
        host = self._exchange.listen_address if is_manager_port else self._exchange.address
        # A manager listens on every advertised address that its machine has.
        if is_manager_port and host not in ("0.0.0.0", "::") and is_local_address(check.host):
            return check.host
        if _family(host) == _family(check.host):
            return host
        # A manager with public addresses in both families also listens in the second one.
        return "::" if ":" in check.host else "0.0.0.0"

    def _read_datagrams(self, raw: socket.socket) -> None:
        for _ in range(READ_BATCH_SIZE):
            try:
                packet, dialed, (source, *_) = packetinfo.receive(raw, 1 << 16)
            except OSError:
                return
            if raw.family == socket.AF_INET:
                packet = packet[(packet[0] & 15) * 4 :]
            if len(packet) >= _UDP.size + _PROBE.size:
                self._on_datagram(packet, source, dialed)

    def _on_datagram(self, datagram: bytes, source: str, dialed: packetinfo.Source) -> None:
        source_port, port, _, _ = _UDP.unpack_from(datagram)
        digest, number, is_reply = _PROBE.unpack_from(datagram, _UDP.size)
        check = self._incoming.get(number)
        if digest != self._digest:
            return
        if is_reply:
            if any(sent.number == number for sent in self._outgoing):
                self._arrivals[number] = ProbeArrival(number=number)
        elif check is not None and port == check.local_port:
            is_full_size = len(datagram) > _UDP.size + _PROBE.size
            if is_full_size or number not in self._arrivals:
                self._arrivals[number] = ProbeArrival(
                    number=number, source=source, is_full_size=is_full_size
                )
            if check.needs_reply and not is_full_size and self._replies < REPLIES_LIMIT:
                self._replies += 1
                _send_from(dialed, port, (source, source_port), _PROBE.pack(digest, number, True))

    def _accept(self, server: socket.socket) -> None:
        with contextlib.suppress(OSError):
            connection = self._resources.enter_context(server.accept()[0])
            self._watch(connection, self._read_connection)

    def _read_connection(self, connection: socket.socket) -> None:
        asyncio.get_running_loop().remove_reader(connection.fileno())
        with contextlib.suppress(OSError, struct.error):
            digest, number, _ = _PROBE.unpack(connection.recv(_PROBE.size))
            if digest == self._digest and number in self._incoming:
                self._arrivals[number] = ProbeArrival(number=number)

    # -------------------------------------------------------------------------------- sending

    async def _send(self, check: PortCheck) -> None:
        family, probe = _family(check.host), _PROBE.pack(self._digest, check.number, False)
        headers = _UDP.size + (20 if family == socket.AF_INET else 40)
        padded = probe.ljust(self._exchange.full_size_bytes - headers, b"\0")
        source = self._exchange.address if check.purpose is PortPurpose.VXLAN else ""
        while True:
            # An error, such as a missing route or a local firewall rule, fails the check.
            with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
                sock.setblocking(False)
                # Like VXLAN and WireGuard, allow routers to fragment the packet.
                sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DONT)
                # Otherwise the source port is random, so that no probe passes a stateful firewall
                # as the reply to a probe in the other direction.
                sock.bind((source, check.local_port if check.needs_reply else 0))
                for payload in dict.fromkeys((probe, padded)):
                    sock.sendto(payload, (check.host, check.port))
            await asyncio.sleep(PERIOD_S)

    async def _connect(self, check: PortCheck) -> None:
        loop = asyncio.get_running_loop()
        while True:
            with contextlib.suppress(OSError), socket.socket(_family(check.host)) as sock:
                sock.setblocking(False)
                await loop.sock_connect(sock, (check.host, check.port))
                # A peer never reports the outcome, or a join token could be used to scan ports.
                if self._exchange.is_candidate:
                    self._arrivals[check.number] = ProbeArrival(number=check.number)
                else:
                    sock.send(_PROBE.pack(self._digest, check.number, False))
                return
            await asyncio.sleep(PERIOD_S)


class ExchangeRunner:
    """Runs the exchanges that managers request from this node."""

    def __init__(self) -> None:
        self._running = 0

    async def run(self, exchange: ProbeExchange) -> ExchangeResult | None:
        """Take part for `EXCHANGE_S`, whatever the outcome. Return None if this node cannot."""
        if self._running >= CONCURRENT_LIMIT:
            return None
        self._running += 1
        try:
            with Prober(exchange) as prober:
                await asyncio.sleep(EXCHANGE_S)
                return prober.result
        except OSError:
            return None
        finally:
            self._running -= 1


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _attach_filter(raw: socket.socket, digest: bytes) -> None:
    """Make the kernel discard the machine's other UDP traffic, which would overflow the socket."""
    instructions = (
        # X is the length of the IPv4 header. IPv6 sockets do not receive the header.
        (0xB1 if raw.family == socket.AF_INET else 0x01, 0, 0, 0),
        (0x40, 0, 0, _UDP.size + 8),  # Load the start of the digest.
        (0x15, 0, 1, int.from_bytes(digest[:4], "big")),  # Compare it.
        (0x06, 0, 0, 0xFFFF),  # Accept.
        (0x06, 0, 0, 0),  # Discard.
    )
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    raw.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)


def _send_from(
    source: packetinfo.Source, port: int, destination: tuple[str, int], payload: bytes
) -> None:
    """Send a datagram from a port that belongs to another socket, ignoring errors."""
    family = _family(destination[0])
    header = _UDP.pack(port, destination[1], _UDP.size + len(payload), 0)
    with (
        contextlib.suppress(OSError),
        socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_UDP) as raw,
    ):
        raw.setblocking(False)
        if family == socket.AF_INET6:
            # The checksum is optional only in IPv4. The value is its offset.
            raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, 6)
        raw.sendmsg((header, payload), source, 0, (destination[0], 0))
