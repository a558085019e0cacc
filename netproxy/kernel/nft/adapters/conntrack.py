"""Makes flows choose a backend again after their backend was removed.

The kernel remembers where a flow goes as long as it is busy, so a client that keeps its port would
be sent to a removed backend for ever: with UDP in any case, and with TCP while nothing answers, as
behind a lost node, since each attempt counts as the same flow. So would a UDP client whose packets
have gone nowhere since before its port was published. TCP connections that were answered are left
alone: they end by themselves.

Virtual addresses by BPF need none of this. There, a socket gets its backend when it connects, and
the kernel remembers nothing by the client's port.

Connections that BPF has led to a backend are made known to the kernel here, too.
"""

from __future__ import annotations

import errno
import functools
import socket
import struct
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from skep.netproxy.kernel.nft.core.writer import TCP
from skep.netproxy.linux.netlink import (
    HEADER_BYTES,
    NETLINK_NETFILTER,
    Message,
    Netlink,
    attribute,
    attributes,
    message,
)
from skep.netproxy.linux.resets import Ends

# Of the reader's namespace; most new ones have no connections yet.
_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")
# In this time, answers may still arrive to packets that left before the backend was removed.
ANSWER_S = 0.1

# linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_common.h
_NEW, _GET, _DELETE = 1 << 8, 1 << 8 | 1, 1 << 8 | 2  # NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_*
_FAMILY = struct.pack("=BBH", socket.AF_INET, 0, 0)
_ORIGINAL, _REPLY, _STATUS, _STATE, _ID, _FILTER, _STATUS_MASK = 1, 2, 3, 4, 12, 25, 26  # CTA_*
_ADDRESSES, _PORTS = 1, 2  # CTA_TUPLE_*
_FROM_ADDRESS, _TO_ADDRESS = 1, 2  # CTA_IP_V4_*
_PROTOCOL, _FROM_PORT, _TO_PORT = 1, 2, 3  # CTA_PROTO_*
_TCP, _TCP_STATE, _SYN_SENT = 1, 1, b"\1"  # CTA_PROTOINFO_TCP*, TCP_CONNTRACK_SYN_SENT
_IS_ANSWERED = 1 << 1  # IPS_SEEN_REPLY
_BY_ADDRESS, _BY_PROTOCOL, _BY_PORT = 1 << 1, 1 << 3, 1 << 5  # CTA_FILTER_F_CTA_*
_NESTED, _CREATE = 1 << 15, 0x600  # NLA_F_NESTED, NLM_F_CREATE | NLM_F_EXCL
_TIMEOUT, _TRANSLATED, _TO_PORTS = 7, 13, 3  # CTA_TIMEOUT, CTA_NAT_DST, CTA_NAT_PROTO
_LOWEST, _HIGHEST = 1, 2  # CTA_NAT_V4_*IP, CTA_PROTONAT_PORT_*
_IS_OPEN = _IS_ANSWERED | 1 << 2 | 1 << 3  # IPS_ASSURED, IPS_CONFIRMED
_FLAGS_OF_SIDES = (4, 5)  # CTA_PROTOINFO_TCP_FLAGS_*
_IS_CLOSING, _IS_LIBERAL = 4, 8  # IP_CT_TCP_FLAG_CLOSE_INIT, IP_CT_TCP_FLAG_BE_LIBERAL
# TCP_CONNTRACK_*, by the number of sides that have sent a FIN, and the names of their timeouts.
_STATES = ((3, "established"), (5, "close_wait"), (6, "last_ack"))
# linux/if_addr.h: struct ifaddrmsg, RTM_GETADDR and IFA_LOCAL
_ADDRESS_FAMILY, _GET_ADDRESS, _LOCAL = struct.pack("=B7x", socket.AF_INET), 22, 2
# An answer begins with a flow's ends as its client sees them, and as its backend does. Of the first
# this reads the length, the address and port that the client sends to, and the protocol; of the
# second the length and the backend's address. To go through the attributes takes 50 times as long,
# and a busy node has 100,000 flows.
_ENDS_AT, _ENDS_BYTES = HEADER_BYTES + len(_FAMILY), 52
_ENDS = struct.Struct("=H 18x 4s 8x B 15x 2s 2x H 10x 4s")


@dataclass(frozen=True, slots=True)
class FlowTarget:
    """The backends of flows to this address (None: any of the namespace's own) and this port
    (None: any)."""

    address: str | None
    port: int | None
    backends: frozenset[str]


@dataclass(frozen=True, slots=True)
class Flow:
    """A TCP connection that the kernel passes on to a backend, as its client and as its backend see
    it; and its key in the kernel."""

    client: Ends
    backend: Ends
    key: bytes


IsAstray = Callable[[bytes, bytes, bytes], bool]
"""Whether a flow to this address and port shouldn't lead to this backend."""


def settle(protocol: int, targets: Iterable[FlowTarget]) -> None:
    """Drop the flows to these targets that lead anywhere but to their backends; of TCP, only those
    that nothing has answered.

    Blocks, and works on the calling thread's namespace. Leaves flows of loopback addresses alone.
    Raises OSError.
    """
    listed = list(targets)
    if not listed or (_COUNT.exists() and _COUNT.read_text().strip() == "0"):
        return
    request, is_astray = _request(protocol, listed), _judge(listed)
    with Netlink(NETLINK_NETFILTER) as netlink:
        if protocol == TCP:
            if not any(_drops(protocol, netlink.dump(request), is_astray)):
                return
            time.sleep(ANSWER_S)
        drops = list(_drops(protocol, netlink.dump(request), is_astray))
        netlink.ask(drops, but_for=(errno.ENOENT,))


def translated(backends: Collection[str]) -> list[Flow]:
    """The connections of the calling thread's namespace that lead to one of these backends by
    another address. Raises OSError."""
    if not backends or (_COUNT.exists() and _COUNT.read_text().strip() == "0"):
        return []
    wanted = frozenset(map(socket.inet_aton, backends))
    asked = _nested(_ORIGINAL, _nested(_PORTS, attribute(_PROTOCOL, bytes([TCP]))))
    asked += _nested(_FILTER, attribute(_ORIGINAL, struct.pack("=I", _BY_PROTOCOL)))
    found = []
    with Netlink(NETLINK_NETFILTER) as netlink:
        for answer in netlink.dump(message(_GET, 0, _FAMILY, asked)):
            length, address, number, _, reply_length, backend = _ENDS.unpack_from(answer, _ENDS_AT)
            if number != TCP or not length == reply_length == _ENDS_BYTES:
                continue
            if backend in wanted and backend != address:
                parts = dict(attributes(answer[_ENDS_AT:]))
                found.append(Flow(_ends(parts[_ORIGINAL]), _ends(parts[_REPLY]), _key(parts)))
    return found


def forget(flows: Iterable[Flow]) -> None:
    """Pass on nothing more of these connections. Raises OSError."""
    drops = [message(_DELETE, 0, _FAMILY, flow.key) for flow in flows]
    with Netlink(NETLINK_NETFILTER) as netlink:
        netlink.ask(drops, but_for=(errno.ENOENT,))


def adopt(client: Ends, backend: tuple[str, int], ended_sides: int) -> bool:
    """Track and translate an established TCP connection from now on, in place of any earlier one
    between the same ends. `ended_sides` have sent a FIN. Returns False if the kernel has no room.
    Raises OSError."""
    own, peer = (client.host, client.port), (client.peer_host, client.peer_port)
    state, name = _STATES[ended_sides]
    timeout_s = int(_COUNT.with_name(f"nf_conntrack_tcp_timeout_{name}").read_text())
    # Without the mark of closing, the next connection from that port would get the same backend.
    flags = _IS_LIBERAL | (_IS_CLOSING if ended_sides else 0)
    sides = b"".join(attribute(side, bytes([flags, flags])) for side in _FLAGS_OF_SIDES)
    address, port = socket.inet_aton(backend[0]), _packed(backend[1])
    parts = (
        _nested(_ORIGINAL, _tuple(own, peer)),
        _nested(_REPLY, _tuple(peer, own)),
        _nested(_TRANSLATED, _range(address) + _nested(_TO_PORTS, _range(port))),
        _nested(_STATE, _nested(_TCP, attribute(_TCP_STATE, bytes([state])) + sides)),
        attribute(_STATUS, struct.pack("!I", _IS_OPEN)),
        attribute(_TIMEOUT, struct.pack("!I", timeout_s)),
    )
    with Netlink(NETLINK_NETFILTER) as netlink:
        netlink.ask([_drop(own, peer), _drop(backend, own)], but_for=(errno.ENOENT,))
        (error,) = netlink.attempt([message(_NEW, _CREATE, _FAMILY, b"".join(parts))])
    if error is not None and error.errno not in (errno.ENOMEM, errno.EEXIST):
        raise error
    return error is None


def disown(client: Ends) -> None:
    """Undo `adopt`. Raises OSError."""
    drop = _drop((client.host, client.port), (client.peer_host, client.peer_port))
    with Netlink(NETLINK_NETFILTER) as netlink:
        netlink.ask([drop], but_for=(errno.ENOENT,))


def _drop(source: tuple[str, int], destination: tuple[str, int]) -> Message:
    """The kernel finds a connection by the packets of either direction."""
    return message(_DELETE, 0, _FAMILY, _nested(_ORIGINAL, _tuple(source, destination)))


def _tuple(source: tuple[str, int], destination: tuple[str, int]) -> bytes:
    addresses = attribute(_FROM_ADDRESS, socket.inet_aton(source[0]))
    addresses += attribute(_TO_ADDRESS, socket.inet_aton(destination[0]))
    ports = attribute(_FROM_PORT, _packed(source[1])) + attribute(_TO_PORT, _packed(destination[1]))
    protocol = attribute(_PROTOCOL, bytes([TCP]))
    return _nested(_ADDRESSES, addresses) + _nested(_PORTS, protocol + ports)


def _range(only: bytes) -> bytes:
    return attribute(_LOWEST, only) + attribute(_HIGHEST, only)


def _ends(part: bytes) -> Ends:
    ends = {number: dict(attributes(value)) for number, value in attributes(part)}
    addresses, ports = ends[_ADDRESSES], ends[_PORTS]
    return Ends(
        socket.inet_ntoa(addresses[_FROM_ADDRESS]),
        int.from_bytes(ports[_FROM_PORT]),
        socket.inet_ntoa(addresses[_TO_ADDRESS]),
        int.from_bytes(ports[_TO_PORT]),
    )


def _key(parts: Mapping[int, bytes]) -> bytes:
    """With its id, a later flow between the same ends is not taken for it."""
    return _nested(_ORIGINAL, parts[_ORIGINAL]) + attribute(_ID, parts[_ID])


def _request(protocol: int, targets: list[FlowTarget]) -> Message:
    """Ask for all flows of the protocol, or the only target's own if the kernel can choose (since
    5.8); of TCP, for those without an answer (since 5.15).

    A list takes the kernel some 9 ms, as it goes through the connections of all namespaces, so
    there is one for all targets.
    """
    address, port = b"", b""
    flags = _BY_PROTOCOL
    if len(targets) == 1 and targets[0].address is not None:
        address = attribute(_TO_ADDRESS, socket.inet_aton(targets[0].address))
        flags |= _BY_ADDRESS
    if len(targets) == 1 and targets[0].port is not None:
        port = attribute(_TO_PORT, _packed(targets[0].port))
        flags |= _BY_PORT
    ends = _nested(_ADDRESSES, address)
    ends += _nested(_PORTS, attribute(_PROTOCOL, bytes([protocol])) + port)
    asked = _nested(_ORIGINAL, ends)
    asked += _nested(_FILTER, attribute(_ORIGINAL, struct.pack("=I", flags)))
    if protocol == TCP:
        asked += attribute(_STATUS, struct.pack("!I", 0))
        asked += attribute(_STATUS_MASK, struct.pack("!I", _IS_ANSWERED))
    return message(_GET, 0, _FAMILY, asked)


def _nested(number: int, value: bytes) -> bytes:
    return attribute(number | _NESTED, value)


def _packed(port: int) -> bytes:
    return struct.pack("!H", port)


def _drops(protocol: int, answers: Iterable[bytes], is_astray: IsAstray) -> Iterator[Message]:
    """Requests to drop those of the listed flows that are astray."""
    for answer in answers:
        length, address, number, port, reply_length, backend = _ENDS.unpack_from(answer, _ENDS_AT)
        # Other lengths belong to other protocols, and to other programs' zones.
        if number != protocol or not length == reply_length == _ENDS_BYTES:
            continue
        if is_astray(address, port, backend):
            parts = dict(attributes(answer[_ENDS_AT:]))
            if protocol != TCP or _is_unanswered(parts[_STATE]):
                yield message(_DELETE, 0, _FAMILY, _key(parts))


def _is_unanswered(state: bytes) -> bool:
    return dict(attributes(dict(attributes(state))[_TCP]))[_TCP_STATE] == _SYN_SENT


def _judge(targets: list[FlowTarget]) -> IsAstray:
    own = _own_addresses() if any(target.address is None for target in targets) else frozenset()
    backends = {
        (
            target.address and socket.inet_aton(target.address),
            target.port and _packed(target.port),
        ): frozenset(map(socket.inet_aton, target.backends))
        for target in targets
    }

    @functools.cache
    def is_astray(address: bytes, port: bytes, backend: bytes) -> bool:
        addresses = (address, None) if address in own else (address,)
        keys = ((each, number) for each in addresses for number in (port, None))
        return any(backend not in backends.get(key, (backend,)) for key in keys)

    return is_astray


def _own_addresses() -> frozenset[bytes]:
    """Those of the namespace, but for loopback addresses."""
    with Netlink() as netlink:
        answers = netlink.dump(message(_GET_ADDRESS, 0, _ADDRESS_FAMILY))
    parts = (dict(attributes(answer[HEADER_BYTES + len(_ADDRESS_FAMILY) :])) for answer in answers)
    return frozenset(each[_LOCAL] for each in parts if each[_LOCAL][0] != 127)
