"""tc BPF programs that process the ingress or egress packets of an interface.

They are attached as filters of the `clsact` qdisc, available since Linux 4.5. Other software on the
host may attach filters there too. The filters of an interface run in order until one returns a
verdict.
"""

from __future__ import annotations

import enum
import errno
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass

from skep.netproxy.linux.netlink import (
    HEADER_BYTES,
    Netlink,
    attribute,
    attributes,
    message,
)

_NEW_QDISC, _DROP_QDISC = 36, 37
_NEW_FILTER, _DROP_FILTER, _GET_FILTER = 44, 45, 46
_CREATE, _EXCLUSIVE, _REPLACE = 0x400, 0x200, 0x100
# struct tcmsg: family, interface, handle, parent, info
_FIELDS = struct.Struct("=BxxxiIII")
_CLSACT_HANDLE, _CLSACT = 0xFFFF0000, 0xFFFFFFF1
_KIND, _OPTIONS = 1, 2
_CLASSIC_LENGTH, _CLASSIC_CODE, _CLASSIC_STEP_BYTES = 4, 5, 8
_PROGRAM_FD, _PROGRAM_NAME, _FLAGS, _PROGRAM_ID = 6, 7, 8, 11
_DIRECT_ACTION = 1
_ETH_P_ALL, _ETH_P_IP = 0x0003, 0x0800
# The priority and handle of Skep's filters.
_PRIORITY, _HANDLE = 0x5CE5, 1
# A guard runs before all other filters.
_GUARD_PRIORITY = 1


class Direction(enum.IntEnum):
    """Packet direction. The value is the tc parent handle of the filter list."""

    IN = 0xFFFFFFF2
    OUT = 0xFFFFFFF3


@dataclass(frozen=True, slots=True)
class Filter:
    """A program attached to an interface, identified by its kernel-assigned ID."""

    direction: Direction
    name: str
    program_id: int


def list_filters(netlink: Netlink, index: int) -> tuple[Filter, ...]:
    """Return Skep's filters on the interface with the given index. Raises OSError."""
    return tuple(
        Filter(
            direction,
            options.get(_PROGRAM_NAME, b"").rstrip(b"\0").decode(errors="replace"),
            int.from_bytes(options.get(_PROGRAM_ID, b""), "little"),
        )
        for direction in Direction
        for options, position in _filters(netlink, index, direction)
        if _is_own(position)
    )


def attach(netlink: Netlink, index: int, direction: Direction, program: int, name: str) -> None:
    """Attach a program to an interface's IPv4 traffic, replacing any previous Skep filter.

    `program` is the program's file descriptor. Raises OSError, for example if a conflicting qdisc
    exists.
    """
    _ensure_qdisc(netlink, index)
    options = attribute(_PROGRAM_FD, struct.pack("=I", program))
    options += attribute(_PROGRAM_NAME, name.encode() + b"\0")
    fields = _filter_fields(index, direction, _PRIORITY)
    netlink.execute([message(_NEW_FILTER, _CREATE | _REPLACE, fields, _bpf(options))])


def remove_filter(netlink: Netlink, index: int, direction: Direction, priority: int) -> None:
    """Remove Skep's filter with a priority, if it exists. Raises OSError."""
    fields = _filter_fields(index, direction, priority)
    drop = message(_DROP_FILTER, 0, fields, attribute(_KIND, b"bpf\0"))
    netlink.execute([drop], ignore=(errno.ENOENT, errno.EINVAL, errno.ENODEV))


def set_guard(netlink: Netlink, index: int, code: bytes) -> None:
    """Run a classic BPF program first on every frame that an interface receives.

    Any previous guard is replaced atomically. `detach` leaves it in place. Raises OSError.
    """
    _ensure_qdisc(netlink, index)
    options = attribute(_CLASSIC_LENGTH, struct.pack("=H", len(code) // _CLASSIC_STEP_BYTES))
    options += attribute(_CLASSIC_CODE, code)
    info = _GUARD_PRIORITY << 16 | socket.htons(_ETH_P_ALL)
    fields = _FIELDS.pack(0, index, _HANDLE, Direction.IN, info)
    netlink.execute([message(_NEW_FILTER, _CREATE | _REPLACE, fields, _bpf(options))])


def read_guard(netlink: Netlink, index: int) -> bytes:
    """Return the code of an interface's guard, which is empty if it has none. Raises OSError."""
    for options, position in _filters(netlink, index, Direction.IN):
        if position == (_GUARD_PRIORITY, _HANDLE):
            return options.get(_CLASSIC_CODE, b"")
    return b""


def detach(netlink: Netlink, index: int) -> None:
    """Remove Skep's filters, and the qdisc if it is no longer used.

    Idempotent. Raises OSError on failure.
    """
    is_shared = False
    for direction in Direction:
        for _, position in _filters(netlink, index, direction):
            if _is_own(position):
                remove_filter(netlink, index, direction, _PRIORITY)
            else:
                is_shared = True
    if not is_shared:
        fields = _FIELDS.pack(0, index, _CLSACT_HANDLE, _CLSACT, 0)
        netlink.execute(
            [message(_DROP_QDISC, 0, fields)], ignore=(errno.ENOENT, errno.EINVAL, errno.ENODEV)
        )


def _ensure_qdisc(netlink: Netlink, index: int) -> None:
    fields = _FIELDS.pack(0, index, _CLSACT_HANDLE, _CLSACT, 0)
    qdisc = message(_NEW_QDISC, _CREATE | _EXCLUSIVE, fields, attribute(_KIND, b"clsact\0"))
    netlink.execute([qdisc], ignore=(errno.EEXIST,))


def _bpf(options: bytes) -> bytes:
    """Return the attributes of a filter whose program returns the verdict."""
    options += attribute(_FLAGS, struct.pack("=I", _DIRECT_ACTION))
    return attribute(_KIND, b"bpf\0") + attribute(_OPTIONS, options)


def _is_own(position: tuple[int, int]) -> bool:
    return position == (_PRIORITY, _HANDLE)


def _filter_fields(index: int, direction: Direction, priority: int) -> bytes:
    return _FIELDS.pack(0, index, _HANDLE, direction, priority << 16 | socket.htons(_ETH_P_IP))


def _filters(
    netlink: Netlink, index: int, direction: Direction
) -> Iterator[tuple[dict[int, bytes], tuple[int, int]]]:
    """Yield the options of each filter for one direction, with its priority and handle."""
    try:
        responses = netlink.dump(message(_GET_FILTER, 0, _FIELDS.pack(0, index, 0, direction, 0)))
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ENOENT, errno.ENODEV):
            return  # the qdisc or the interface does not exist
        raise
    for response in responses:
        _, _, handle, _, info = _FIELDS.unpack_from(response, HEADER_BYTES)
        parts = dict(attributes(response[HEADER_BYTES + _FIELDS.size :]))
        if not handle:
            continue  # the list head for this priority, not a filter
        yield dict(attributes(parts.get(_OPTIONS, b""))), (info >> 16, handle)
