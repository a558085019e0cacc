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
    Message,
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
_PROGRAM_FD, _PROGRAM_NAME, _FLAGS, _PROGRAM_ID = 6, 7, 8, 11
_DIRECT_ACTION = 1
_ETH_P_IP = 0x0800
# The priority and handle of Skep's filters.
_PRIORITY, _HANDLE = 0x5CE5, 1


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
        tc_filter
        for direction in Direction
        for tc_filter, position in _filters(netlink, index, direction)
        if _is_own(position)
    )


def attach(netlink: Netlink, index: int, direction: Direction, program: int, name: str) -> None:
    """Attach a program to an interface's IPv4 traffic, replacing any previous Skep filter.

    `program` is the program's file descriptor. Raises OSError, for example if a conflicting qdisc
    exists.
    """
    fields = _FIELDS.pack(0, index, _CLSACT_HANDLE, _CLSACT, 0)
    qdisc = message(_NEW_QDISC, _CREATE | _EXCLUSIVE, fields, attribute(_KIND, b"clsact\0"))
    netlink.execute([qdisc], ignore=(errno.EEXIST,))
    options = (
        attribute(_PROGRAM_FD, struct.pack("=I", program))
        + attribute(_PROGRAM_NAME, name.encode() + b"\0")
        + attribute(_FLAGS, struct.pack("=I", _DIRECT_ACTION))
    )
    kind = attribute(_KIND, b"bpf\0") + attribute(_OPTIONS, options)
    netlink.execute([_filter(_NEW_FILTER, _CREATE | _REPLACE, index, direction, kind)])


def detach(netlink: Netlink, index: int) -> None:
    """Remove Skep's filters, and the qdisc if it is no longer used.

    Idempotent. Raises OSError on failure.
    """
    is_shared = False
    for direction in Direction:
        for _, position in _filters(netlink, index, direction):
            if _is_own(position):
                netlink.execute(
                    [_filter(_DROP_FILTER, 0, index, direction, attribute(_KIND, b"bpf\0"))]
                )
            else:
                is_shared = True
    if not is_shared:
        fields = _FIELDS.pack(0, index, _CLSACT_HANDLE, _CLSACT, 0)
        netlink.execute(
            [message(_DROP_QDISC, 0, fields)], ignore=(errno.ENOENT, errno.EINVAL, errno.ENODEV)
        )


def _is_own(position: tuple[int, int]) -> bool:
    return position == (_PRIORITY, _HANDLE)


def _filter(number: int, flags: int, index: int, direction: Direction, kind: bytes) -> Message:
    info = _PRIORITY << 16 | socket.htons(_ETH_P_IP)
    return message(number, flags, _FIELDS.pack(0, index, _HANDLE, direction, info), kind)


def _filters(
    netlink: Netlink, index: int, direction: Direction
) -> Iterator[tuple[Filter, tuple[int, int]]]:
    """Yield all filters for one direction, each with its priority and handle."""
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
        options = dict(attributes(parts.get(_OPTIONS, b"")))
        name = options.get(_PROGRAM_NAME, b"").rstrip(b"\0").decode(errors="replace")
        program_id = int.from_bytes(options.get(_PROGRAM_ID, b""), "little")
        yield Filter(direction, name, program_id), (info >> 16, handle)
