"""The BPF programs that translate a service's VIP to one of its backends, and the maps they share.

They run in the tasks' system calls, not on packets: connect(2) and sendto(2) get the backend's
address in place of the VIP, recvfrom(2) and getpeername(2) the VIP in place of the backend's. So an
open connection costs nothing, needs no connection tracking, and keeps its backend when the service
changes.

The cookie of a task's network namespace, which the kernel never reuses, says which networks the
task is on. So equal subnets and VIPs of different networks don't conflict.

The kernel may reuse a freed map element while a program reads it. So programs check that an element
is the one that they looked up, and repeat the search if it isn't.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Mapping

from skep.netproxy.kernel.bpf.core import (
    MMAPABLE,
    NO_PREALLOC,
    Assembler,
    Helper,
    MapSpec,
    MapType,
    Register,
    format_of,
)

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

# Each subnet of a network counts. Few tasks are on more than a handful. For an address that is on
# none of them, the program searches the whole list.
NETWORKS_PER_SCOPE = 64
# Enough for 13,000 services of ten tasks, in 2 MiB of memory.
SLOT_COUNT = 128 * 1024
SERVICE_COUNT = 64 * 1024
SCOPE_COUNT = 16 * 1024  # namespaces, and so tasks, on one node
# Sockets whose VIP is known. The kernel drops the least recently used ones: then getpeername
# returns the backend, and a socket that sends to many chooses its backend again.
SOCKET_COUNT = 64 * 1024
# Two retries would do, and the verifier checks each one.
_ATTEMPTS = 4


MAPS: Mapping[str, MapSpec] = {
    # cookie of a network namespace -> the networks it is on
    "skep_scopes": MapSpec(MapType.HASH, 8, 8 + 12 * NETWORKS_PER_SCOPE, SCOPE_COUNT, NO_PREALLOC),
    # (network, VIP) -> where its backends are
    "skep_services": MapSpec(MapType.HASH, 8, 16, SERVICE_COUNT, NO_PREALLOC),
    # (network, VIP) -> connects, refusals and flows, which also say whose turn it is. They are
    # apart from the service, whose entry is replaced as a whole.
    "skep_counters": MapSpec(MapType.HASH, 8, 24, SERVICE_COUNT, NO_PREALLOC),
    # slot -> backend, and the (network, VIP) it is one of
    "skep_backends": MapSpec(MapType.ARRAY, 4, 16, SLOT_COUNT, MMAPABLE),
    # (network, VIP, backend) -> present while it is a backend
    "skep_members": MapSpec(MapType.HASH, 12, 4, SLOT_COUNT, NO_PREALLOC),
    # (socket, VIP, port) -> the backend its datagrams go to
    "skep_flows": MapSpec(MapType.LRU_HASH, 16, 16, SOCKET_COUNT),
    # (socket, backend, port) -> the (network, VIP) that its user knows
    "skep_origins": MapSpec(MapType.LRU_HASH, 16, 8, SOCKET_COUNT),
}


class Kind(enum.Enum):
    """A program by the system call that it runs in; the value ends the program's name.

    Those for IPv6 sockets translate IPv4 addresses (::ffff:10.0.1.2), as Java uses them. Sending
    from such a socket needs no program: the kernel uses the IPv4 path.
    """

    CONNECT4 = "c4"
    CONNECT6 = "c6"
    SENDMSG4 = "s4"
    RECVMSG4 = "r4"
    RECVMSG6 = "r6"
    GETPEERNAME4 = "p4"
    GETPEERNAME6 = "p6"


ATTACH_TYPES: Mapping[Kind, int] = {
    Kind.CONNECT4: 10,
    Kind.CONNECT6: 11,
    Kind.SENDMSG4: 14,
    Kind.RECVMSG4: 19,
    Kind.RECVMSG6: 20,
    Kind.GETPEERNAME4: 29,
    Kind.GETPEERNAME6: 30,
}
"""From `enum bpf_attach_type`."""

_IPV6 = (Kind.CONNECT6, Kind.RECVMSG6, Kind.GETPEERNAME6)

# Offsets in struct bpf_sock_addr.
_IP4, _IP6, _PORT, _TYPE = 4, 8, 24, 32

_SOCK_DGRAM = 2
_ECONNREFUSED = 111

# The stack, by offsets from its top. The first two are the key of services and counters, and with
# the third that of members.
_NETWORK, _VIP, _MEMBER = -16, -12, -8
_COOKIE = -8  # of the namespace; done with when _MEMBER is written
_COUNT, _BASE = -24, -20
_SLOT = -20
_SOCKET, _PEER, _PEER_PORT = -40, -32, -28  # the key of flows and origins
_FLOW = -48
_FLOW_BACKEND, _FLOW_ZERO, _FLOW_GENERATION = -64, -60, -56
# Offsets in values.
_SCOPE_COOKIE, _SCOPE_NETWORKS, _SCOPE_NETWORK_BYTES = 0, 8, 12
_SERVICE_PLACE, _SERVICE_GENERATION = 0, 8
_CONNECTS, _REFUSED, _FLOWS = 0, 8, 16
_SLOT_ADDRESS, _SLOT_OWNER = 0, 8


def build(kind: Kind, maps: Mapping[str, int]) -> bytes:
    """The instructions of one program; `maps` are the file descriptors of `MAPS`."""
    return _written(kind).assemble(maps)


def name(kind: Kind) -> str:
    """The program's name in the kernel, as `bpftool prog` shows it."""
    return f"skep{program_format()}_{kind.value}"


@functools.cache
def program_format() -> str:
    """Seven characters that depend on all programs and maps.

    They are part of every program's name, which shows a netproxy whether it can use what an earlier
    one has left.
    """
    return format_of(MAPS, Kind, build)


def _written(kind: Kind) -> Assembler:
    a = Assembler()
    a.compute(R6, "=", R1)
    address_at = _address(a, kind)
    if kind in (Kind.CONNECT4, Kind.CONNECT6):
        _find_service(a, address_at)
        _pick(a)
        _make_socket_key(a, R7)
        _remember_origin(a)
        _rewrite(a, address_at)
        _refuse(a)
    elif kind is Kind.SENDMSG4:
        _find_service(a, address_at)
        _stick(a)
        _pick(a)
        _remember_flow(a)
        a.label("stay")
        _keep_origin(a)
        _rewrite(a, address_at)
        _refuse(a)
    else:
        _show_origin(a, address_at)
    a.label("leave")
    a.compute(R0, "=", 1)
    a.exit()
    return a


def _address(a: Assembler, kind: Kind) -> int:
    """The offset of the IPv4 address in the context; without one, the program leaves."""
    if kind not in _IPV6:
        return _IP4
    a.load(R2, R6, _IP6 + 8, 4)
    a.jump_if(R2, "!=", -0x10000, "leave", bits=32)  # ffff in the order of the network
    for word in (0, 4):
        a.load(R2, R6, _IP6 + word, 4)
        a.jump_if(R2, "!=", 0, "leave")
    return _IP6 + 12


def _find_service(a: Assembler, address_at: int) -> None:
    """r8 = the service's entry, with count and base on the stack; leaves if there is none.

    Every connect of a task runs this, whatever its address, so nothing is done before it is needed.
    """
    a.compute(R9, "=", _ATTEMPTS)
    a.label("again")
    a.compute(R1, "=", R6)
    a.call(Helper.GET_NETNS_COOKIE)
    a.store(FP, _COOKIE, R0, 8)
    a.compute(R8, "=", R0)
    a.lookup("skep_scopes", _COOKIE)
    a.jump_if(R0, "==", 0, "leave")
    a.load(R7, R6, address_at, 4)
    for place in range(NETWORKS_PER_SCOPE):
        at = _SCOPE_NETWORKS + _SCOPE_NETWORK_BYTES * place
        a.load(R2, R0, at + 4, 4)
        a.jump_if(R2, "==", 0, "leave")  # no mask: the end of the list
        a.compute(R2, "&=", R7)
        a.load(R3, R0, at, 4)
        a.load(R4, R0, at + 8, 4)
        a.jump_if(R2, "==", R3, "on_network")
    a.jump("leave")

    a.label("torn")
    a.compute(R9, "+=", -1)
    a.jump_if(R9, "!=", 0, "again")
    a.jump("deny")  # so often only if the maps are damaged; better an error than a hang

    a.label("on_network")
    a.load(R2, R0, _SCOPE_COOKIE, 8)
    a.jump_if(R2, "!=", R8, "torn")
    a.store(FP, _NETWORK, R4, 4)
    a.store(FP, _VIP, R7, 4)
    a.lookup("skep_services", _NETWORK)
    a.jump_if(R0, "==", 0, "leave")
    a.compute(R8, "=", R0)
    # One load for both, so that they belong together.
    a.load(R1, R8, _SERVICE_PLACE, 8)
    a.store(FP, _COUNT, R1, 8)
    a.load(R1, FP, _COUNT, 4)
    a.jump_if(R1, "==", 0, "refuse")


def _pick(a: Assembler) -> None:
    """r7 = the backend whose turn it is.

    Datagrams have turns of their own: some resolvers connect a UDP socket before the TCP one, to
    learn its source address, and would otherwise always skip one of two backends.
    """
    a.label("pick")
    a.lookup("skep_counters", _NETWORK)
    a.compute(R1, "=", 1)
    a.jump_if(R0, "==", 0, "turn")
    a.load(R2, R6, _TYPE, 4)
    a.jump_if(R2, "!=", _SOCK_DGRAM, "stream")
    a.compute(R0, "+=", _FLOWS - _CONNECTS)
    a.label("stream")
    a.fetch_add(R0, _CONNECTS, R1)
    a.label("turn")
    a.load(R2, FP, _COUNT, 4)
    a.compute(R1, "%=", R2)
    a.load(R2, FP, _BASE, 4)
    a.compute(R1, "+=", R2)
    a.store(FP, _SLOT, R1, 4)
    a.lookup("skep_backends", _SLOT)
    a.jump_if(R0, "==", 0, "torn")
    a.load(R2, R0, _SLOT_OWNER, 8)
    a.load(R3, FP, _NETWORK, 8)
    a.jump_if(R2, "!=", R3, "torn")
    a.load(R7, R0, _SLOT_ADDRESS, 4)


def _make_socket_key(a: Assembler, peer: Register) -> None:
    """Puts the key (socket, peer, port) on the stack. `peer` is a register that a call keeps."""
    a.compute(R1, "=", R6)
    a.call(Helper.GET_SOCKET_COOKIE)
    a.store(FP, _SOCKET, R0, 8)
    a.store(FP, _PEER, peer, 4)
    a.load(R1, R6, _PORT, 4)
    a.store(FP, _PEER_PORT, R1, 4)


def _stick(a: Assembler) -> None:
    """Continues at "stay" with r7 = the backend of earlier datagrams, while it is a backend.

    While the service's generation is the one that the flow has seen, no backend was removed.
    """
    _make_socket_key(a, R7)
    a.lookup("skep_flows", _SOCKET)
    a.jump_if(R0, "==", 0, "pick")
    a.load(R7, R0, _FLOW_BACKEND - _FLOW_BACKEND, 4)
    a.load(R1, R0, _FLOW_GENERATION - _FLOW_BACKEND, 8)
    a.load(R2, R8, _SERVICE_GENERATION, 8)
    a.jump_if(R1, "==", R2, "stay")
    a.store(FP, _FLOW, R0, 8)
    a.store(FP, _MEMBER, R7, 4)
    a.lookup("skep_members", _NETWORK)
    a.jump_if(R0, "==", 0, "pick")
    a.load(R1, FP, _FLOW, 8)
    a.load(R2, R8, _SERVICE_GENERATION, 8)
    a.store(R1, _FLOW_GENERATION - _FLOW_BACKEND, R2, 8)
    a.jump("stay")


def _remember_flow(a: Assembler) -> None:
    """Sends the socket's further datagrams to this VIP and port to r7."""
    a.store(FP, _FLOW_BACKEND, R7, 4)
    a.store(FP, _FLOW_ZERO, 0, 4)
    a.load(R1, R8, _SERVICE_GENERATION, 8)
    a.store(FP, _FLOW_GENERATION, R1, 8)
    a.update("skep_flows", _SOCKET, _FLOW_BACKEND)


def _remember_origin(a: Assembler) -> None:
    """Lets what comes from r7, whose key is on the stack, appear to come from the VIP."""
    a.update("skep_origins", _SOCKET, _NETWORK)


def _keep_origin(a: Assembler) -> None:
    """As `_remember_origin`, for a flow that may be an old one.

    Connections make origins, too, and so many that the kernel may have dropped this one while it
    still knew the flow. Looking it up is cheap, and keeps it from being dropped.
    """
    a.store(FP, _PEER, R7, 4)
    a.lookup("skep_origins", _SOCKET)
    a.jump_if(R0, "==", 0, "origin")
    a.load(R1, FP, _NETWORK, 8)
    a.store(R0, 0, R1, 8)
    a.jump("rewrite")
    a.label("origin")
    _remember_origin(a)
    a.label("rewrite")


def _rewrite(a: Assembler, address_at: int) -> None:
    """Puts the backend's address in place of the VIP. The port stays."""
    a.store(R6, address_at, R7, 4)
    a.jump("leave")


def _refuse(a: Assembler) -> None:
    """Refuses as a closed port does, rather than with the "not permitted" of a bare 0."""
    a.label("refuse")
    a.lookup("skep_counters", _NETWORK)
    a.jump_if(R0, "==", 0, "deny")
    a.compute(R1, "=", 1)
    a.fetch_add(R0, _REFUSED, R1)
    a.label("deny")
    a.compute(R1, "=", -_ECONNREFUSED)
    a.call(Helper.SET_RETVAL)
    a.compute(R0, "=", 0)
    a.exit()


def _show_origin(a: Assembler, address_at: int) -> None:
    """Puts the VIP in place of the backend's address, if the socket used a VIP."""
    a.load(R7, R6, address_at, 4)
    _make_socket_key(a, R7)
    a.lookup("skep_origins", _SOCKET)
    a.jump_if(R0, "==", 0, "leave")
    a.load(R1, R0, _VIP - _NETWORK, 4)
    a.store(R6, address_at, R1, 4)
