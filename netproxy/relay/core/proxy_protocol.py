"""The PROXY protocol, which sends the client's address in a header at the start of a connection.

It is specified in HAProxy's doc/proxy-protocol.txt, sections 2.1 and 2.2:

- v1 is one line ending in CRLF: "PROXY TCP4 <source> <destination> <source port> <destination
  port>" or "PROXY UNKNOWN".
- v2 has a signature (12 bytes), version and command (1), family and transport (1) and length (2),
  followed by both addresses, both ports, and TLVs, which are ignored.

The receiver must be configured to expect a header. Data that is not a valid header is rejected and
never forwarded.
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
# A header must fit in one segment, and 536 bytes is TCP's minimum. The fixed part and the longest
# addresses (Unix sockets) take 232 bytes, which leaves the rest for TLVs.
V2_LIMIT_BYTES = 536

_V1_START = b"PROXY "
_V1_UNKNOWN = b"PROXY UNKNOWN\r\n"
# Valid prefixes of a v1 line.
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
    """The data does not start with a supported PROXY header."""


class Parsed(Struct, frozen=True, kw_only=True):
    """A parsed PROXY header of `length` bytes.

    `source` and `destination` are None if the header has no IP addresses (UNKNOWN, LOCAL or a Unix
    socket). The connection's own addresses apply in that case.
    """

    source: Address | None
    destination: Address | None
    length: int


def encode(version: ProxyVersion, source: Address, destination: Address) -> bytes:
    """Encode the header for a connection from `source` to `destination`.

    Returns b"" if `version` is empty. If the addresses are not IP addresses of the same family,
    they are omitted, using UNKNOWN in v1 and LOCAL in v2, which every receiver must accept.
    IPv4-mapped addresses from a dual-stack socket are encoded as IPv4.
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
    """Parse the header at the start of `data`, or return None if more data is needed.

    `V2_LIMIT_BYTES` bytes are always enough.

    Raises:
        ProxyHeaderError: The data cannot be the start of a valid header.
    """
    if data[: len(V2_SIGNATURE)] == V2_SIGNATURE[: len(data)]:
        return _parse_v2(data)
    if data[: len(_V1_START)] == _V1_START[: len(data)]:
        return _parse_v1(data)
    raise ProxyHeaderError(f"invalid PROXY header: starts with {data[:16]!r}")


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
    """Parse an IP address, dropping its zone, which is meaningless on other machines."""
    try:
        ip = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        return ip.ipv4_mapped
    return ip


def _parse_v1(data: bytes) -> Parsed | None:
    if not any(data[: len(start)] == start[: len(data)] for start in _V1_STARTS):
        raise ProxyHeaderError(f"expected TCP4, TCP6 or UNKNOWN: {data[:V1_LIMIT_BYTES]!r}")
    line, end, _ = data[:V1_LIMIT_BYTES].partition(b"\r\n")
    if not end:
        if len(data) >= V1_LIMIT_BYTES:
            raise ProxyHeaderError(f"no line ending within {V1_LIMIT_BYTES} bytes")
        return None
    length = len(line) + len(end)
    fields = line.decode("latin-1").split(" ")
    if fields[1] == "UNKNOWN":
        return Parsed(source=None, destination=None, length=length)
    if len(fields) != 6:
        raise ProxyHeaderError(
            f"expected two addresses and two ports separated by single spaces: {line!r}"
        )
    _, family, source, destination, source_port, destination_port = fields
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
    raise ProxyHeaderError(f"invalid {family} address {text!r}")


def _v1_port(text: str) -> int:
    if _PORT.fullmatch(text) is None or int(text) > 65535:
        raise ProxyHeaderError(f"invalid port {text!r}")
    return int(text)


def _parse_v2(data: bytes) -> Parsed | None:
    _check_v2_start(data)
    if len(data) < _V2_FIXED.size:
        return None
    _, command, family, following = _V2_FIXED.unpack_from(data)
    if _V2_FIXED.size + following > V2_LIMIT_BYTES:
        raise ProxyHeaderError(
            f"header too long: {following} more bytes would exceed the limit of {V2_LIMIT_BYTES}"
        )
    layout = _V2_ADDRESSES.get(family >> 4)
    is_known = command & 0xF == _PROXY and layout is not None and family & 0xF != 0
    needed = 0
    if is_known and layout is not None:
        needed = layout.size
    elif command & 0xF == _PROXY and family >> 4 == _UNIX and family & 0xF != 0:
        needed = _V2_UNIX_BYTES
    if following < needed:
        raise ProxyHeaderError(
            f"header too short: the addresses need {needed} bytes, got {following}"
        )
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
    """Validate the two bytes after the signature as soon as they arrive."""
    at = len(V2_SIGNATURE)
    if len(data) <= at:
        return
    version, command = data[at] & 0xF0, data[at] & 0xF
    if version != _V2_VERSION or command not in (_LOCAL, _PROXY):
        raise ProxyHeaderError(f"unsupported version {version >> 4} or command {command}")
    # The family must be ignored for the LOCAL command.
    if command == _PROXY and len(data) > at + 1:
        family, transport = data[at + 1] >> 4, data[at + 1] & 0xF
        if family > _UNIX or transport > _LAST_TRANSPORT:
            raise ProxyHeaderError(f"unsupported family {family} or transport {transport}")
