"""Deletes stale conntrack entries so that flows select a new backend after theirs is removed.

Conntrack keeps a flow's translation as long as the flow is active, so a client that reuses its port
would be sent to a removed backend forever. This always affects UDP. It affects TCP while there is
no reply, for example when the node is lost, because every attempt counts as the same flow. A UDP
client that started sending before the port was published is stuck in the same way. TCP connections
that have seen a reply are left to close on their own.

Virtual IPs in BPF mode do not need this. There, a socket gets its backend when it connects, and the
kernel keeps no state for the client's port.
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
from skep.netproxy.linux.resets import ConnectionTuple

# The number of conntrack entries in the reading thread's namespace. Most new namespaces have none
# yet.
_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")
# How long to wait for replies to packets that were sent before the backend was removed.
REPLY_GRACE_S = 0.1

# linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_common.h
_GET, _DELETE = 1 << 8 | 1, 1 << 8 | 2  # NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_*
_FAMILY = struct.pack("=BBH", socket.AF_INET, 0, 0)
_ORIGINAL, _REPLY, _STATUS, _STATE, _ID, _FILTER, _STATUS_MASK = 1, 2, 3, 4, 12, 25, 26  # CTA_*
_ADDRESSES, _PORTS = 1, 2  # CTA_TUPLE_*
_FROM_ADDRESS, _TO_ADDRESS = 1, 2  # CTA_IP_V4_*
_PROTOCOL, _FROM_PORT, _TO_PORT = 1, 2, 3  # CTA_PROTO_*
_TCP, _TCP_STATE, _SYN_SENT = 1, 1, b"\1"  # CTA_PROTOINFO_TCP*, TCP_CONNTRACK_SYN_SENT
_ESTABLISHED, _HALF_CLOSED = b"\3", (b"\4", b"\5")  # TCP_CONNTRACK_{FIN,CLOSE}_WAIT
_CLIENT_FLAGS, _CLOSED_FIRST = 4, 0x04  # CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, *_FLAG_CLOSE_INIT
_IS_ANSWERED = 1 << 1  # IPS_SEEN_REPLY
_BY_ADDRESS, _BY_PROTOCOL, _BY_PORT = 1 << 1, 1 << 3, 1 << 5  # CTA_FILTER_F_CTA_*
_NESTED = 1 << 15  # NLA_F_NESTED
# linux/if_addr.h: struct ifaddrmsg, RTM_GETADDR and IFA_LOCAL
_ADDRESS_FAMILY, _GET_ADDRESS, _LOCAL = struct.pack("=B7x", socket.AF_INET), 22, 2
# A response starts with the flow's original tuple and its reply tuple. This struct reads the
# length, destination address, protocol and destination port from the first, and the length and
# backend address from the second. Parsing the attributes takes 50 times as long, and a busy node
# has 100,000 flows.
_ENDS_AT, _ENDS_BYTES = HEADER_BYTES + len(_FAMILY), 52
_ENDS = struct.Struct("=H 18x 4s 8x B 15x 2s 2x H 10x 4s")


@dataclass(frozen=True, slots=True)
class FlowTarget:
    """The valid backends for flows to an address and port.

    An `address` of None matches any local address of the namespace, and a `port` of None matches
    any port.
    """

    address: str | None
    port: int | None
    backends: frozenset[str]


@dataclass(frozen=True, slots=True)
class Flow:
    """A TCP connection that the kernel forwards to a backend.

    It holds the tuples seen by the client and by the backend, and the key of the conntrack entry.
    """

    client: ConnectionTuple
    backend: ConnectionTuple
    key: bytes


IsStale = Callable[[bytes, bytes, bytes], bool]
"""Returns whether a flow to an address and port points to a stale backend."""


def delete_stale_flows(protocol: int, targets: Iterable[FlowTarget]) -> None:
    """Delete flows to the given targets that do not point to a current backend.

    TCP flows are deleted only if they are unreplied, and flows to loopback addresses are ignored.
    Blocks, and operates on the calling thread's namespace. Raises OSError on failure.
    """
    target_list = list(targets)
    if not target_list or (_COUNT.exists() and _COUNT.read_text().strip() == "0"):
        return
    request, is_stale = _request(protocol, target_list), _stale_predicate(target_list)
    with Netlink(NETLINK_NETFILTER) as netlink:
        if protocol == TCP:
            if not any(_delete_requests(protocol, netlink.dump(request), is_stale)):
                return
            time.sleep(REPLY_GRACE_S)
        drops = list(_delete_requests(protocol, netlink.dump(request), is_stale))
        netlink.execute(drops, ignore=(errno.ENOENT,))


def translated_flows(backends: Collection[str], *, only_open: bool = False) -> list[Flow]:
    """Return the TCP connections that DNAT forwards to one of the given backends.

    With `only_open`, connections that the backend has closed or never accepted are omitted.
    Operates on the calling thread's namespace. Raises OSError.
    """
    if not backends or (_COUNT.exists() and _COUNT.read_text().strip() == "0"):
        return []
    packed_backends = frozenset(map(socket.inet_aton, backends))
    query = _nested(_ORIGINAL, _nested(_PORTS, attribute(_PROTOCOL, bytes([TCP]))))
    query += _nested(_FILTER, attribute(_ORIGINAL, struct.pack("=I", _BY_PROTOCOL)))
    flows = []
    with Netlink(NETLINK_NETFILTER) as netlink:
        for response in netlink.dump(message(_GET, 0, _FAMILY, query)):
            length, address, number, _, reply_length, backend = _ENDS.unpack_from(
                response, _ENDS_AT
            )
            if number != TCP or not length == reply_length == _ENDS_BYTES:
                continue
            if backend in packed_backends and backend != address:
                parts = dict(attributes(response[_ENDS_AT:]))
                if only_open and not _is_open(parts.get(_STATE)):
                    continue
                flows.append(Flow(_ends(parts[_ORIGINAL]), _ends(parts[_REPLY]), _key(parts)))
    return flows


def delete_flows(flows: Iterable[Flow]) -> None:
    """Delete the conntrack entries of the given connections. Raises OSError."""
    drops = [message(_DELETE, 0, _FAMILY, flow.key) for flow in flows]
    with Netlink(NETLINK_NETFILTER) as netlink:
        netlink.execute(drops, ignore=(errno.ENOENT,))


def _ends(part: bytes) -> ConnectionTuple:
    ends = {number: dict(attributes(value)) for number, value in attributes(part)}
    addresses, ports = ends[_ADDRESSES], ends[_PORTS]
    return ConnectionTuple(
        socket.inet_ntoa(addresses[_FROM_ADDRESS]),
        int.from_bytes(ports[_FROM_PORT]),
        socket.inet_ntoa(addresses[_TO_ADDRESS]),
        int.from_bytes(ports[_TO_PORT]),
    )


def _key(parts: Mapping[int, bytes]) -> bytes:
    """Return a flow's key, which includes its ID to distinguish flows with the same tuple."""
    return _nested(_ORIGINAL, parts[_ORIGINAL]) + attribute(_ID, parts[_ID])


def _request(protocol: int, targets: list[FlowTarget]) -> Message:
    """Build the request that dumps the flows of a protocol.

    The kernel filters by address and port if there is a single target (Linux 5.8 or later), and by
    unreplied state for TCP (5.15 or later). A dump takes about 9 ms because it walks the
    connections of all namespaces, so all targets share one request.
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
    query = _nested(_ORIGINAL, ends)
    query += _nested(_FILTER, attribute(_ORIGINAL, struct.pack("=I", flags)))
    if protocol == TCP:
        query += attribute(_STATUS, struct.pack("!I", 0))
        query += attribute(_STATUS_MASK, struct.pack("!I", _IS_ANSWERED))
    return message(_GET, 0, _FAMILY, query)


def _nested(number: int, value: bytes) -> bytes:
    return attribute(number | _NESTED, value)


def _packed(port: int) -> bytes:
    return struct.pack("!H", port)


def _delete_requests(
    protocol: int, responses: Iterable[bytes], is_stale: IsStale
) -> Iterator[Message]:
    """Yield a delete request for each stale flow in a dump."""
    for response in responses:
        length, address, number, port, reply_length, backend = _ENDS.unpack_from(response, _ENDS_AT)
        # Other lengths belong to other protocols or to third-party conntrack zones.
        if number != protocol or not length == reply_length == _ENDS_BYTES:
            continue
        if is_stale(address, port, backend):
            parts = dict(attributes(response[_ENDS_AT:]))
            if protocol != TCP or _is_unreplied(parts[_STATE]):
                yield message(_DELETE, 0, _FAMILY, _key(parts))


def _is_open(state: bytes | None) -> bool:
    if state is None:
        return False
    tcp = dict(attributes(dict(attributes(state))[_TCP]))
    is_closed_by_client = tcp[_TCP_STATE] in _HALF_CLOSED and tcp[_CLIENT_FLAGS][0] & _CLOSED_FIRST
    return tcp[_TCP_STATE] == _ESTABLISHED or bool(is_closed_by_client)


def _is_unreplied(state: bytes) -> bool:
    return dict(attributes(dict(attributes(state))[_TCP]))[_TCP_STATE] == _SYN_SENT


def _stale_predicate(targets: list[FlowTarget]) -> IsStale:
    local = _local_addresses() if any(target.address is None for target in targets) else frozenset()
    backends = {
        (
            target.address and socket.inet_aton(target.address),
            target.port and _packed(target.port),
        ): frozenset(map(socket.inet_aton, target.backends))
        for target in targets
    }

    @functools.cache
    def is_stale(address: bytes, port: bytes, backend: bytes) -> bool:
        addresses = (address, None) if address in local else (address,)
        keys = ((candidate, number) for candidate in addresses for number in (port, None))
        return any(backend not in backends.get(key, (backend,)) for key in keys)

    return is_stale


def _local_addresses() -> frozenset[bytes]:
    """Return the addresses of the current namespace, excluding loopback addresses."""
    with Netlink() as netlink:
        responses = netlink.dump(message(_GET_ADDRESS, 0, _ADDRESS_FAMILY))
    parts = (
        dict(attributes(response[HEADER_BYTES + len(_ADDRESS_FAMILY) :])) for response in responses
    )
    return frozenset(attrs[_LOCAL] for attrs in parts if attrs[_LOCAL][0] != 127)
