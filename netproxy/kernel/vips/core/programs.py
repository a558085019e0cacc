"""The BPF programs that translate a service's VIP to a backend, and their shared maps.

The programs hook the tasks' system calls rather than packets. connect(2) and sendto(2) replace the
VIP with the backend's address, and recvfrom(2) and getpeername(2) do the reverse. An established
connection therefore has no overhead, needs no connection tracking, and keeps its backend when the
service changes.

A task's networks are looked up by its network namespace cookie, which the kernel never reuses.
Different networks can therefore use the same subnets and VIPs without conflict.

The kernel may reuse a freed map element while a program is reading it. The programs verify that an
element is the one they looked up, and retry if it is not.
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
    fingerprint,
)

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

# Each subnet counts separately, and most tasks use only a few. The program scans the whole list for
# any address that is outside all of them.
NETWORKS_PER_SCOPE = 64
# Enough for 13,000 services of ten tasks, in 2 MiB of memory.
SLOT_COUNT = 128 * 1024
SERVICE_COUNT = 64 * 1024
SCOPE_COUNT = 16 * 1024  # namespaces, and so tasks, on one node
# The number of sockets for which the VIP is remembered. When the kernel evicts the least recently
# used socket, getpeername returns the backend's address, and an unconnected socket selects a new
# backend.
SOCKET_COUNT = 64 * 1024
# Two retries are sufficient in practice, and each retry increases verification time.
_ATTEMPTS = 4


MAPS: Mapping[str, MapSpec] = {
    # network namespace cookie -> its networks
    "skep_scopes": MapSpec(MapType.HASH, 8, 8 + 12 * NETWORKS_PER_SCOPE, SCOPE_COUNT, NO_PREALLOC),
    # (network, VIP) -> slot range of its backends
    "skep_services": MapSpec(MapType.HASH, 8, 16, SERVICE_COUNT, NO_PREALLOC),
    # (network, VIP) -> counts of connects, refusals and flows, which also drive round robin. They
    # are stored separately because the service entry is replaced on every update.
    "skep_counters": MapSpec(MapType.HASH, 8, 24, SERVICE_COUNT, NO_PREALLOC),
    # slot -> backend, and the (network, VIP) that owns it
    "skep_backends": MapSpec(MapType.ARRAY, 4, 16, SLOT_COUNT, MMAPABLE),
    # (network, VIP, backend) -> present while the backend belongs to the service
    "skep_members": MapSpec(MapType.HASH, 12, 4, SLOT_COUNT, NO_PREALLOC),
    # (socket, VIP, port) -> the backend for its datagrams
    "skep_flows": MapSpec(MapType.LRU_HASH, 16, 16, SOCKET_COUNT),
    # (socket, backend, port) -> the (network, VIP) that the application addressed
    "skep_origins": MapSpec(MapType.LRU_HASH, 16, 8, SOCKET_COUNT),
}


class Kind(enum.Enum):
    """A program, identified by the system call it hooks. The value is the program's name suffix.

    The IPv6 programs translate IPv4-mapped addresses (::ffff:10.0.1.2), which Java uses. Sending to
    such an address needs no IPv6 program, because the kernel takes the IPv4 path.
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

# Stack offsets, relative to the frame pointer. The first two form the key for services and
# counters, and all three form the key for members.
_NETWORK, _VIP, _MEMBER = -16, -12, -8
_COOKIE = -8  # namespace cookie; no longer needed when _MEMBER is written
_COUNT, _BASE = -24, -20
_SLOT = -20
_SOCKET, _PEER, _PEER_PORT = -40, -32, -28  # key for flows and origins
_FLOW = -48
_FLOW_BACKEND, _FLOW_ZERO, _FLOW_GENERATION = -64, -60, -56
# Offsets in map values.
_SCOPE_COOKIE, _SCOPE_NETWORKS, _SCOPE_NETWORK_BYTES = 0, 8, 12
_SERVICE_PLACE, _SERVICE_GENERATION = 0, 8
_CONNECTS, _REFUSED, _FLOWS = 0, 8, 16
_SLOT_ADDRESS, _SLOT_OWNER = 0, 8


def build(kind: Kind, maps: Mapping[str, int]) -> bytes:
    """Assemble one program. `maps` holds the file descriptors of `MAPS`."""
    return _emit_program(kind).assemble(maps)


def name(kind: Kind) -> str:
    """Return the program's name in the kernel, as shown by `bpftool prog`."""
    return f"skep{program_format()}_{kind.value}"


@functools.cache
def program_format() -> str:
    """Return a seven-character hash of all programs and maps.

    The hash is part of every program's name, so netproxy can tell whether the programs of a
    previous process are compatible.
    """
    return fingerprint(MAPS, Kind, build)


def _emit_program(kind: Kind) -> Assembler:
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
        _reuse_backend(a)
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
    """Return the context offset of the IPv4 address, emitting code that exits if there is none."""
    if kind not in _IPV6:
        return _IP4
    a.load(R2, R6, _IP6 + 8, 4)
    a.jump_if(R2, "!=", -0x10000, "leave", bits=32)  # ffff in network byte order
    for word in (0, 4):
        a.load(R2, R6, _IP6 + word, 4)
        a.jump_if(R2, "!=", 0, "leave")
    return _IP6 + 12


def _find_service(a: Assembler, address_at: int) -> None:
    """Emit code that looks up the service for an address, and exits if there is none.

    It sets r8 to the service entry and stores its count and base on the stack. This runs on every
    connect call in a task, regardless of the address, so all work is deferred until it is needed.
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
    for index in range(NETWORKS_PER_SCOPE):
        at = _SCOPE_NETWORKS + _SCOPE_NETWORK_BYTES * index
        a.load(R2, R0, at + 4, 4)
        a.jump_if(R2, "==", 0, "leave")  # an empty mask ends the list
        a.compute(R2, "&=", R7)
        a.load(R3, R0, at, 4)
        a.load(R4, R0, at + 8, 4)
        a.jump_if(R2, "==", R3, "on_network")
    a.jump("leave")

    a.label("torn")
    a.compute(R9, "+=", -1)
    a.jump_if(R9, "!=", 0, "again")
    a.jump("deny")  # only with corrupt maps; fail rather than hang

    a.label("on_network")
    a.load(R2, R0, _SCOPE_COOKIE, 8)
    a.jump_if(R2, "!=", R8, "torn")
    a.store(FP, _NETWORK, R4, 4)
    a.store(FP, _VIP, R7, 4)
    a.lookup("skep_services", _NETWORK)
    a.jump_if(R0, "==", 0, "leave")
    a.compute(R8, "=", R0)
    # Read the count and base in one load, so that they are consistent.
    a.load(R1, R8, _SERVICE_PLACE, 8)
    a.store(FP, _COUNT, R1, 8)
    a.load(R1, FP, _COUNT, 4)
    a.jump_if(R1, "==", 0, "refuse")


def _pick(a: Assembler) -> None:
    """Set r7 to the next backend in round-robin order.

    Datagram sockets use a separate counter. Some resolvers connect a UDP socket before the TCP
    socket to learn the source address. With a shared counter and two backends, their TCP
    connections would always reach the same one.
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
    """Store the key (socket, peer, port) on the stack. `peer` must be a callee-saved register."""
    a.compute(R1, "=", R6)
    a.call(Helper.GET_SOCKET_COOKIE)
    a.store(FP, _SOCKET, R0, 8)
    a.store(FP, _PEER, peer, 4)
    a.load(R1, R6, _PORT, 4)
    a.store(FP, _PEER_PORT, R1, 4)


def _reuse_backend(a: Assembler) -> None:
    """Jump to "stay" if the flow's previous backend still belongs to the service.

    The backend is left in r7. If the service's generation matches the flow's, no backend has been
    removed.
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
    """Pin the socket's future datagrams for this VIP and port to the backend in r7."""
    a.store(FP, _FLOW_BACKEND, R7, 4)
    a.store(FP, _FLOW_ZERO, 0, 4)
    a.load(R1, R8, _SERVICE_GENERATION, 8)
    a.store(FP, _FLOW_GENERATION, R1, 8)
    a.update("skep_flows", _SOCKET, _FLOW_BACKEND)


def _remember_origin(a: Assembler) -> None:
    """Record the VIP so that replies from the backend in r7 appear to come from it.

    The VIP's key must be on the stack.
    """
    a.update("skep_origins", _SOCKET, _NETWORK)


def _keep_origin(a: Assembler) -> None:
    """Refresh or recreate the origin entry for a flow that may already exist.

    Connections also create origin entries, so the kernel may have evicted this one while keeping
    the flow. A lookup is cheap and protects the entry from eviction.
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
    """Replace the VIP with the backend's address, leaving the port unchanged."""
    a.store(R6, address_at, R7, 4)
    a.jump("leave")


def _refuse(a: Assembler) -> None:
    """Fail with ECONNREFUSED like a closed port, instead of the default EPERM."""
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
    """Translate the backend's address back to the VIP, if the socket originally used a VIP."""
    a.load(R7, R6, address_at, 4)
    _make_socket_key(a, R7)
    a.lookup("skep_origins", _SOCKET)
    a.jump_if(R0, "==", 0, "leave")
    a.load(R1, R0, _VIP - _NETWORK, 4)
    a.store(R6, address_at, R1, 4)
