"""The PROXY protocol: a header with the client's address, before anything else on a connection.

It is HAProxy's (doc/proxy-protocol.txt, sections 2.1 and 2.2):

    v1   "PROXY TCP4 <source> <destination> <source port> <destination port>" or "PROXY UNKNOWN",
         and the end of the line, \\r\\n
    v2   signature (12 bytes), version and command (1), family and transport (1), length (2), then
         as many bytes: both addresses, both ports, and TLVs, which are ignored

A receiver must know whether to expect a header. Bytes that are none are refused, never passed on.
"""

from __future__ import annotations

import ipaddress
import re
import struct

from skep.domain.address import Address
from skep.domain.base import Struct
from skep.netproxy.relay.core.protocol import ProxyVersion

# The longest line in the specification: UNKNOWN with two full IPv6 addresses.
V1_LIMIT_BYTES = 107
V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
# A header must fit into one segment, and every TCP takes 536 bytes. The fixed part and the longest
# addresses (of UNIX sockets) take 232 of them, which leaves the rest for TLVs.
V2_LIMIT_BYTES = 536

_V1_START = b"PROXY "
_V1_UNKNOWN = b"PROXY UNKNOWN\r\n"
# The possible beginnings of a line.
_V1_STARTS = (b"PROXY TCP4 ", b"PROXY TCP6 ", b"PROXY UNKNOWN ", _V1_UNKNOWN)
_PORT = re.compile(r"0|[1-9][0-9]{0,4}", re.ASCII)

_V2_FIXED = struct.Struct("!12sBBH")
_V2_VERSION = 0x20
_LOCAL, _PROXY = 0x0, 0x1
_UNSPEC, _TCP4, _TCP6 = 0x00, 0x11, 0x21
_INET, _INET6, _UNIX = 0x1, 0x2, 0x3
_LAST_TRANSPORT = 0x2  # 0 unspecified, 1 stream, 2 datagrams
_V2_ADDRESSES = {_INET: struct.Struct("!4s4sHH"), _INET6: struct.Struct("!16s16sHH")}
_V2_UNIX_BYTES = 216

_Ip = ipaddress.IPv4Address | ipaddress.IPv6Address


class ProxyHeaderError(Exception):
    """These bytes are not the beginning of a supported header."""


class Parsed(Struct, frozen=True, kw_only=True):
    """A header of `length` bytes, with the addresses of the client and of what it connected to.
    They are None if it names none (UNKNOWN, LOCAL, a UNIX socket); the connection's own addresses
    count then."""

    source: Address | None
    destination: Address | None
    length: int


def encode(version: ProxyVersion, source: Address, destination: Address) -> bytes:
    """The header for a connection from `source` to `destination`; b"" for version "".

    Addresses of two families, or that are no IP addresses, are left out: UNKNOWN in version 1, and
    in version 2 LOCAL, which every receiver must accept. IPv4 clients of a socket for both families
    count as IPv4.
    """
    if not version:
        return b""
    ips = _ip(source[0]), _ip(destination[0])
    ports = source[1], destination[1]
    is_known = type(ips[0]) is type(ips[1]) and None not in ips
    if version == "v1":
        return _encode_v1(ips, ports) if is_known else _V1_UNKNOWN
    if not is_known:
        return _V2_FIXED.pack(V2_SIGNATURE, _V2_VERSION | _LOCAL, _UNSPEC, 0)
    return _encode_v2(ips, ports)


def parse(data: bytes) -> Parsed | None:
    """The header at the beginning of `data`, or None if it is incomplete, which `V2_LIMIT_BYTES`
    bytes never are. Raises ProxyHeaderError as soon as it can't become one."""
    if data[: len(V2_SIGNATURE)] == V2_SIGNATURE[: len(data)]:
        return _parse_v2(data)
    if data[: len(_V1_START)] == _V1_START[: len(data)]:
        return _parse_v1(data)
    raise ProxyHeaderError(f"starts with {data[:16]!r}, which is no PROXY header")


def _encode_v1(ips: tuple[_Ip | None, ...], ports: tuple[int, int]) -> bytes:
    family = "TCP4" if isinstance(ips[0], ipaddress.IPv4Address) else "TCP6"
    return f"PROXY {family} {ips[0]} {ips[1]} {ports[0]} {ports[1]}\r\n".encode("ascii")


def _encode_v2(ips: tuple[_Ip | None, ...], ports: tuple[int, int]) -> bytes:
    is_ipv4 = isinstance(ips[0], ipaddress.IPv4Address)
    layout = _V2_ADDRESSES[_INET if is_ipv4 else _INET6]
    packed = [ip.packed for ip in ips if ip is not None]
    fixed = _V2_FIXED.pack(
        V2_SIGNATURE, _V2_VERSION | _PROXY, _TCP4 if is_ipv4 else _TCP6, layout.size
    )
    return fixed + layout.pack(*packed, *ports)


def _ip(text: str) -> _Ip | None:
    """The address without its zone, which means nothing on other machines."""
    try:
        ip = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        return ip.ipv4_mapped
    return ip


def _parse_v1(data: bytes) -> Parsed | None:
    if not any(data[: len(start)] == start[: len(data)] for start in _V1_STARTS):
        raise ProxyHeaderError(f"neither TCP4 nor TCP6 nor UNKNOWN: {data[:V1_LIMIT_BYTES]!r}")
    line, end, _ = data[:V1_LIMIT_BYTES].partition(b"\r\n")
    if not end:
        if len(data) >= V1_LIMIT_BYTES:
            raise ProxyHeaderError(f"no end of the line within {V1_LIMIT_BYTES} bytes")
        return None
    length = len(line) + len(end)
    words = line.decode("latin-1").split(" ")
    if words[1] == "UNKNOWN":
        return Parsed(source=None, destination=None, length=length)
    if len(words) != 6:
        raise ProxyHeaderError(f"not two addresses and two ports, one space between: {line!r}")
    _, family, source, destination, source_port, destination_port = words
    return Parsed(
        source=(_v1_ip(family, source), _v1_port(source_port)),
        destination=(_v1_ip(family, destination), _v1_port(destination_port)),
        length=length,
    )


def _v1_ip(family: str, text: str) -> str:
    try:
        if family == "TCP4":
            return str(ipaddress.IPv4Address(text))
        if "%" not in text:
            return str(ipaddress.IPv6Address(text))
    except ValueError:
        pass
    raise ProxyHeaderError(f"{text!r} is not an address of {family}")


def _v1_port(text: str) -> int:
    if _PORT.fullmatch(text) is None or int(text) > 65535:
        raise ProxyHeaderError(f"{text!r} is not a port")
    return int(text)


def _parse_v2(data: bytes) -> Parsed | None:
    _check_v2_start(data)
    if len(data) < _V2_FIXED.size:
        return None
    _, command, family, following = _V2_FIXED.unpack_from(data)
    if _V2_FIXED.size + following > V2_LIMIT_BYTES:
        raise ProxyHeaderError(f"{following} more bytes, {V2_LIMIT_BYTES} are the limit in all")
    layout = _V2_ADDRESSES.get(family >> 4)
    is_known = command & 0xF == _PROXY and layout is not None and family & 0xF != 0
    needed = 0
    if is_known and layout is not None:
        needed = layout.size
    elif command & 0xF == _PROXY and family >> 4 == _UNIX and family & 0xF != 0:
        needed = _V2_UNIX_BYTES
    if following < needed:
        raise ProxyHeaderError(f"{following} bytes don't hold the addresses, which take {needed}")
    length = _V2_FIXED.size + following
    if len(data) < length:
        return None
    if not is_known or layout is None:
        return Parsed(source=None, destination=None, length=length)
    source, destination, *ports = layout.unpack_from(data, _V2_FIXED.size)
    return Parsed(
        source=(str(ipaddress.ip_address(source)), ports[0]),
        destination=(str(ipaddress.ip_address(destination)), ports[1]),
        length=length,
    )


def _check_v2_start(data: bytes) -> None:
    """Check the two bytes behind the signature as soon as they have come."""
    at = len(V2_SIGNATURE)
    if len(data) <= at:
        return
    version, command = data[at] & 0xF0, data[at] & 0xF
    if version != _V2_VERSION or command not in (_LOCAL, _PROXY):
        raise ProxyHeaderError(f"version {version >> 4}, command {command}")
    # The family of LOCAL is to be ignored, whatever it is.
    if command == _PROXY and len(data) > at + 1:
        family, transport = data[at + 1] >> 4, data[at + 1] & 0xF
        if family > _UNIX or transport > _LAST_TRANSPORT:
            raise ProxyHeaderError(f"family {family}, transport {transport}")
