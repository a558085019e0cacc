"""Tests for encoding, parsing and rejecting PROXY protocol headers."""

from __future__ import annotations

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.address import Address
from skep.netproxy.relay.core.protocol import ProxyVersion
from skep.netproxy.relay.core.proxy_protocol import (
    V2_SIGNATURE,
    Parsed,
    ProxyHeaderError,
    encode,
    parse,
)

HEX_V4 = "0d0a0d0a000d0a515549540a 21 11 000c 0a010203 c0a80001 dc04 01bb"
HEX_V6 = (
    "0d0a0d0a000d0a515549540a 21 21 0024"
    "20010db8000000000000000000000001 20010db80000000000000000000000ff 0001 ffff"
)
HEX_LOCAL = "0d0a0d0a000d0a515549540a 20 00 0000"
VERSIONS: tuple[ProxyVersion, ...] = ("v1", "v2")


def v2(command: int, family: int, body: bytes, length: int | None = None) -> bytes:
    count = len(body) if length is None else length
    return V2_SIGNATURE + bytes((command, family)) + count.to_bytes(2, "big") + body


@pytest.mark.parametrize(
    ("version", "source", "destination", "data"),
    [
        (
            "v1",
            ("10.1.2.3", 56324),
            ("192.168.0.1", 443),
            b"PROXY TCP4 10.1.2.3 192.168.0.1 56324 443\r\n",
        ),
        ("v1", ("2001:DB8:0::1", 0), ("::", 65535), b"PROXY TCP6 2001:db8::1 :: 0 65535\r\n"),
        ("v2", ("10.1.2.3", 56324), ("192.168.0.1", 443), bytes.fromhex(HEX_V4)),
        ("v2", ("2001:db8::1", 1), ("2001:db8::ff", 65535), bytes.fromhex(HEX_V6)),
        # Mixed address families, or no IP address.
        ("v1", ("10.1.2.3", 1), ("::1", 2), b"PROXY UNKNOWN\r\n"),
        ("v1", ("", 1), ("", 2), b"PROXY UNKNOWN\r\n"),
        ("v2", ("10.1.2.3", 1), ("::1", 2), bytes.fromhex(HEX_LOCAL)),
        ("v2", ("@socket", 1), ("10.1.2.3", 2), bytes.fromhex(HEX_LOCAL)),
        # An IPv4 client of a dual-stack socket, and addresses with a zone.
        (
            "v1",
            ("::ffff:10.1.2.3", 56324),
            ("192.168.0.1", 443),
            b"PROXY TCP4 10.1.2.3 192.168.0.1 56324 443\r\n",
        ),
        ("v1", ("fe80::1%eth0", 1), ("fe80::2%3", 2), b"PROXY TCP6 fe80::1 fe80::2 1 2\r\n"),
    ],
)
def test_headers_are_encoded(
    version: ProxyVersion, source: Address, destination: Address, data: bytes
) -> None:
    assert encode(version, source, destination) == data


@pytest.mark.parametrize(
    ("data", "parsed"),
    [
        (
            b"PROXY TCP4 255.255.255.255 0.0.0.0 65535 0\r\n",
            (("255.255.255.255", 65535), ("0.0.0.0", 0)),
        ),
        (b"PROXY TCP6 FFFF::1 ::ffff:1.2.3.4 1 2\r\n", (("ffff::1", 1), ("::ffff:102:304", 2))),
        (b"PROXY UNKNOWN\r\n", (None, None)),
        (b"PROXY UNKNOWN \r\n", (None, None)),
        (b"PROXY UNKNOWN " + b"\xff" * 91 + b"\r\n", (None, None)),
        (b"PROXY UNKNOWN a\nb\rc\r\n", (None, None)),
        (bytes.fromhex(HEX_V4), (("10.1.2.3", 56324), ("192.168.0.1", 443))),
        (bytes.fromhex(HEX_V6), (("2001:db8::1", 1), ("2001:db8::ff", 65535))),
        (bytes.fromhex(HEX_LOCAL), (None, None)),
        # LOCAL: family and addresses are ignored.
        (v2(0x20, 0x11, bytes(5)), (None, None)),
        (v2(0x20, 0xFF, b""), (None, None)),
        # UDP, TLVs after the addresses, unspecified family or transport, UNIX sockets.
        (v2(0x21, 0x12, bytes(range(12))), (("0.1.2.3", 0x0809), ("4.5.6.7", 0x0A0B))),
        (
            v2(0x21, 0x11, bytes(12) + b"\x04\x00\x01x" + b"\xe0\x00\x00"),
            (("0.0.0.0", 0), ("0.0.0.0", 0)),
        ),
        (v2(0x21, 0x11, bytes(520)), (("0.0.0.0", 0), ("0.0.0.0", 0))),
        (v2(0x21, 0x00, b""), (None, None)),
        (v2(0x21, 0x01, bytes(12)), (None, None)),
        (v2(0x21, 0x10, bytes(12)), (None, None)),
        (v2(0x21, 0x31, bytes(216)), (None, None)),
    ],
)
def test_headers_are_parsed(data: bytes, parsed: tuple[Address | None, Address | None]) -> None:
    for rest in (b"", b"GET / HTTP/1.1\r\n\r\n", V2_SIGNATURE):
        header = parse(data + rest)
        assert header is not None
        assert header.length == len(data)
        assert tuple(map(normalize, (header.source, header.destination))) == tuple(
            map(normalize, parsed)
        )
    check_prefixes(data)


def normalize(
    address: Address | None,
) -> tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int] | None:
    """Parse the address, because Python versions format IPv4-mapped addresses differently."""
    return None if address is None else (ipaddress.ip_address(address[0]), address[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n",
        b"PROXY\r\n",
        b"proxy TCP4",
        b"PROXY  TCP4",
        b"PROXY TCP5",
        b"PROXY UNKNOWNX\r\n",
        b"PROXY UNKNOWN\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 1 2 \r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 1\r\n",
        b"PROXY TCP4 10.1.2.3  10.1.2.4 1 2\r\n",
        b"PROXY TCP4 10.1.2.3\t10.1.2.4 1 2\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 1 2\n\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 1 2\r\r\n",
        b"PROXY TCP4 10.1.2.03 10.1.2.4 1 2\r\n",
        b"PROXY TCP4 10.1.2 10.1.2.4 1 2\r\n",
        b"PROXY TCP4 10.1.2.256 10.1.2.4 1 2\r\n",
        b"PROXY TCP4 ::1 ::2 1 2\r\n",
        b"PROXY TCP6 10.1.2.3 10.1.2.4 1 2\r\n",
        b"PROXY TCP6 ::1%lo ::2 1 2\r\n",
        b"PROXY TCP6 ::1::2 ::2 1 2\r\n",
        b"PROXY TCP6 ::00001 ::2 1 2\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 01 2\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 +1 2\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 -1 2\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 1_0 2\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 65536 2\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 1 \xb2\r\n",
        b"PROXY TCP4 10.1.2.3 10.1.2.4 1 \r\n",
        b"PROXY UNKNOWN " + b"x" * 92 + b"\r\n",
        b"PROXY TCP4 " + b"1" * (107 - 11),
        v2(0x31, 0x11, bytes(12)),
        v2(0x11, 0x11, bytes(12)),
        v2(0x22, 0x11, bytes(12)),
        v2(0x21, 0x41, bytes(12)),
        v2(0x21, 0x13, bytes(12)),
        v2(0x21, 0x11, bytes(11)),
        v2(0x21, 0x21, bytes(35)),
        v2(0x21, 0x31, bytes(215)),
        v2(0x21, 0x11, b"", 520 + 1),
        V2_SIGNATURE[:-1] + b"\r",
    ],
)
def test_invalid_headers_are_rejected(data: bytes) -> None:
    with pytest.raises(ProxyHeaderError):
        parse(data)


def test_invalid_prefixes_are_rejected_immediately() -> None:
    for data in (b"G", b"PROXY T\r", V2_SIGNATURE + b"\x11", V2_SIGNATURE + b"\x21\x41"):
        with pytest.raises(ProxyHeaderError) as caught:
            parse(data)
        assert str(caught.value)


ports = st.integers(0, 65535)
families = st.sampled_from((st.ip_addresses(v=4), st.ip_addresses(v=6)))


@st.composite
def address_pairs(draw: st.DrawFn) -> tuple[Address, Address]:
    addresses = draw(families)
    return (str(draw(addresses)), draw(ports)), (str(draw(addresses)), draw(ports))


def check_prefixes(data: bytes) -> None:
    for count in range(len(data)):
        assert parse(data[:count]) is None


@pytest.mark.slow
@given(st.sampled_from(VERSIONS), address_pairs(), st.binary(max_size=40))
def test_round_trip(version: ProxyVersion, pair: tuple[Address, Address], rest: bytes) -> None:
    source, destination = pair
    data = encode(version, source, destination)
    if any(
        isinstance(ip := ipaddress.ip_address(text), ipaddress.IPv6Address) and ip.ipv4_mapped
        for text, _ in pair
    ):
        return  # encoded as IPv4, which is tested separately
    expected = Parsed(source=source, destination=destination, length=len(data))
    assert parse(data + rest) == expected
    check_prefixes(data)


@given(st.binary(max_size=200))
def test_any_bytes_are_parsed_or_rejected(data: bytes) -> None:
    check_parse(data)
    for start in (b"PROXY TCP4 ", b"PROXY TCP6 ", b"PROXY UNKNOWN", V2_SIGNATURE + b"\x21"):
        check_parse(start + data)
        check_parse(start + data + b"\r\n")


@pytest.mark.slow
@given(st.sampled_from(VERSIONS), address_pairs(), st.data())
def test_corrupt_header_is_parsed_or_rejected(
    version: ProxyVersion, pair: tuple[Address, Address], data: st.DataObject
) -> None:
    corrupt = bytearray(encode(version, *pair))
    for _ in range(data.draw(st.integers(1, 3))):
        corrupt[data.draw(st.integers(0, len(corrupt) - 1))] = data.draw(st.integers(0, 255))
    check_parse(bytes(corrupt))


def check_parse(data: bytes) -> None:
    """Check that a parsed header has valid addresses, ends within the data, and ignores the
    rest.
    """
    try:
        parsed = parse(data)
    except ProxyHeaderError:
        return
    if parsed is None:
        return
    assert 0 < parsed.length <= len(data)
    assert (parsed.source is None) == (parsed.destination is None)
    for address in (parsed.source, parsed.destination):
        if address is not None:
            ipaddress.ip_address(address[0])
            assert 0 <= address[1] <= 65535
    assert parse(data[: parsed.length]) == parsed
    check_prefixes(data[: parsed.length])
