"""The source guards: filters on bridge ports that keep a sender from posing as someone else.

Each guard is a classic BPF program in the port's tc ingress hook. nftables cannot do this job,
because `ingress.core.bridge_redirect` forwards frames before any of its hooks see them. Classic
BPF needs neither bpf(2) nor maps, and the kernel deletes the filter together with its port.

Networks carry only untagged IPv4 and ARP, which also rules out IPv6 neighbor discovery and router
advertisements. DHCP responses are dropped, because some hosts run a client on every interface.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from skep.netproxy.kernel.links.core.names import MAC_PREFIX

UNGUARDED = "unguarded"
"""The tag field of a task's port that may send any frame."""

# Opcodes from linux/filter.h. Loads convert from network byte order.
_WORD, _HALF, _BYTE, _LENGTH = 0x20, 0x28, 0x30, 0x80
_IP_HEADER_LENGTH_TO_X, _HALF_AFTER_X, _TO_X = 0xB1, 0x48, 0x07
_IF_EQUAL, _IF_EQUAL_X, _IF_AT_LEAST, _IF_ANY_BIT, _RETURN = 0x15, 0x1D, 0x35, 0x45, 0x06
_HAS_VLAN_TAG = 0xFFFFF000 + 48  # SKF_AD_VLAN_TAG_PRESENT; the tag is no longer in the frame
_NEXT_FILTER, _DROP = 0xFFFFFFFF, 2
# Offsets in a frame, and the sizes of the shortest frames. A load beyond the end would accept the
# frame, so its length is checked first.
_SOURCE_MAC, _TYPE, _PAYLOAD = 6, 12, 14
_FRAGMENT, _PROTOCOL, _SOURCE, _IPV4_BYTES = 20, 23, 26, 34
_ARP_SIZES, _SENDER_MAC, _SENDER, _ARP_BYTES = 18, 22, 28, 42
_IPV4, _ARP, _UDP, _DHCP_CLIENT_PORT, _FRAGMENT_OFFSET = 0x0800, 0x0806, 17, 68, 0x1FFF
_IPV4_OVER_ETHERNET, _MAC_AND_IPV4_SIZES = 0x00010800, 0x0604
_PREFIX = int.from_bytes(MAC_PREFIX)


class _Step(NamedTuple):
    """An instruction. Jumps name a label, or continue with the next instruction."""

    opcode: int
    constant: int = 0
    if_true: str = ""
    if_false: str = ""


def guard_of(kind: str, fields: Mapping[str, str]) -> bytes | None:
    """Return the guard of a sandbox link with this kind and these tag fields.

    Bridges and the node's own ports have none. A task's port accepts only the task's MAC and
    address. A VXLAN device carries the packets of any client, but its ARP messages must pair an
    address with that address's MAC, so that no other node can divert traffic.
    """
    if kind == "vxlan":
        return _assemble(_program(None))
    if "task" not in fields:
        return None
    if UNGUARDED in fields:
        return _assemble([_Step(_RETURN, _NEXT_FILTER)])
    return _assemble(_program(int(ipaddress.IPv4Address(fields["ip"]))))


def _program(address: int | None) -> list[_Step | str]:
    def require_own(offset: int) -> list[_Step]:
        return [] if address is None else _require(_WORD, offset, address)

    return [
        *_require(_WORD, _HAS_VLAN_TAG, 0),
        *_require_length(_IPV4_BYTES),
        *([] if address is None else _require(_HALF, _SOURCE_MAC, _PREFIX)),
        *require_own(_SOURCE_MAC + len(MAC_PREFIX)),
        _Step(_HALF, _TYPE),
        _Step(_IF_EQUAL, _IPV4, if_false="not IPv4"),
        *require_own(_SOURCE),
        _Step(_BYTE, _PROTOCOL),
        _Step(_IF_EQUAL, _UDP, if_false="accept"),
        _Step(_HALF, _FRAGMENT),
        _Step(_IF_ANY_BIT, _FRAGMENT_OFFSET, if_true="accept"),
        _Step(_IP_HEADER_LENGTH_TO_X, _PAYLOAD),
        _Step(_HALF_AFTER_X, _PAYLOAD + 2),
        _Step(_IF_EQUAL, _DHCP_CLIENT_PORT, if_true="drop", if_false="accept"),
        "not IPv4",
        _Step(_IF_EQUAL, _ARP, if_false="drop"),
        *_require_length(_ARP_BYTES),
        *_require(_WORD, _PAYLOAD, _IPV4_OVER_ETHERNET),
        *_require(_HALF, _ARP_SIZES, _MAC_AND_IPV4_SIZES),
        *require_own(_SENDER),
        *_require(_HALF, _SENDER_MAC, _PREFIX),
        _Step(_WORD, _SENDER),
        _Step(_TO_X),
        _Step(_WORD, _SENDER_MAC + len(MAC_PREFIX)),
        _Step(_IF_EQUAL_X, if_false="drop"),
        "accept",
        _Step(_RETURN, _NEXT_FILTER),
        "drop",
        _Step(_RETURN, _DROP),
    ]


def _require(load: int, offset: int, value: int) -> list[_Step]:
    return [_Step(load, offset), _Step(_IF_EQUAL, value, if_false="drop")]


def _require_length(size: int) -> list[_Step]:
    return [_Step(_LENGTH), _Step(_IF_AT_LEAST, size, if_false="drop")]


def _assemble(program: Sequence[_Step | str]) -> bytes:
    """Encode instructions as an array of struct sock_filter. Strings are labels."""
    steps: list[_Step] = []
    labels: dict[str, int] = {}
    for item in program:
        if isinstance(item, str):
            labels[item] = len(steps)
        else:
            steps.append(item)
    code = b""
    for following, step in enumerate(steps, 1):
        jumps = (labels[to] - following if to else 0 for to in (step.if_true, step.if_false))
        code += struct.pack("=HBBI", step.opcode, *jumps, step.constant)
    return code
