"""Tests for the DNS wire format: parsing, building responses, and fuzzing."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.netproxy.dns.core import wire
from skep.netproxy.dns.core.local_resolver import LocalResolver
from skep.netproxy.dns.core.protocol import full_change
from skep.netproxy.dns.core.wire import BadQuery, Query, Rcode
from skep.netproxy.dns.core.zones import ZoneStore
from tests.unit.netproxy.dns.support import (
    ANY,
    A,
    Message,
    encode_name,
    parse_response,
    query,
    record,
    scope,
    zone,
)

LONGEST = ".".join(["a" * 63] * 3 + ["b" * 61])  # 255 bytes on the wire


def error_response(data: bytes) -> Message | None:
    with pytest.raises(BadQuery) as caught:
        wire.parse_query(data)
    return None if caught.value.response is None else parse_response(caught.value.response)


def patch_bytes(data: bytes, offset: int, value: bytes) -> bytes:
    return data[:offset] + value + data[offset + len(value) :]


def test_query_is_parsed() -> None:
    data = query("Web.NET", identifier=7)
    parsed = wire.parse_query(data)
    assert (parsed.name, parsed.type, parsed.udp_bytes, parsed.has_opt) == (
        "web.net",
        A,
        512,
        False,
    )
    # The case is preserved, because some clients verify it.
    assert parsed.question == encode_name("Web.NET") + b"\0\1\0\1"


@pytest.mark.parametrize(
    ("advertised", "expected"), [(0, 512), (100, 512), (1400, 1400), (65535, 4096)]
)
def test_udp_size_is_clamped(advertised: int, expected: int) -> None:
    data = query("web", udp=1)
    assert (
        wire.parse_query(patch_bytes(data, len(data) - 8, struct.pack("!H", advertised))).udp_bytes
        == expected
    )


def test_name_with_an_invalid_byte_never_matches() -> None:
    one_label = query("x")[:12] + b"\x09tasks.web\0\0\1\0\1"
    assert wire.parse_query(one_label).name == "tasks\\.web"
    assert wire.parse_query(query("w\\eb")).name == "w\\\\eb"


def test_longest_name_is_parsed_and_longer_name_is_rejected() -> None:
    assert len(encode_name(LONGEST)) == 255
    assert wire.parse_query(query(LONGEST)).name == LONGEST
    assert wire.encode_name(LONGEST) == encode_name(LONGEST)
    message = error_response(query(LONGEST + "b"))
    assert message is not None
    assert message.rcode == Rcode.FORMERR
    with pytest.raises(ValueError, match="at most"):
        wire.encode_name(LONGEST + "b")


GOOD = query("web")
GOOD_OPT = query("web", udp=1232)
TOO_LONG = (
    query("web")[:10]
    + b"\0\1"
    + encode_name("web")
    + b"\0\1\0\1"
    + struct.pack("!xHHIH", 41, 1232, 0, 5000)
    + bytes(5000)
)


@pytest.mark.parametrize(
    ("data", "rcode"),
    [
        pytest.param(patch_bytes(GOOD, 4, b"\0\0"), Rcode.FORMERR, id="no question"),
        pytest.param(patch_bytes(GOOD, 4, b"\0\2"), Rcode.FORMERR, id="two questions"),
        pytest.param(patch_bytes(GOOD, 6, b"\0\1"), Rcode.FORMERR, id="answer record in a query"),
        pytest.param(patch_bytes(GOOD, 8, b"\0\1"), Rcode.FORMERR, id="authority record"),
        pytest.param(patch_bytes(GOOD, 10, b"\0\1"), Rcode.FORMERR, id=(
            "declared OPT record missing"
        )),
        pytest.param(patch_bytes(GOOD_OPT, 10, b"\0\2"), Rcode.FORMERR, id=(
            "two additional records"
        )),
        pytest.param(patch_bytes(GOOD_OPT, 10, b"\0\0"), Rcode.FORMERR, id="undeclared OPT record"),
        pytest.param(GOOD + b"\0", Rcode.FORMERR, id="trailing byte"),
        pytest.param(GOOD_OPT + b"\0", Rcode.FORMERR, id="trailing byte after OPT"),
        pytest.param(GOOD[:-1], Rcode.FORMERR, id="last byte missing"),
        pytest.param(GOOD[:14], Rcode.FORMERR, id="truncated name"),
        pytest.param(GOOD[:12], Rcode.FORMERR, id="header only"),
        pytest.param(patch_bytes(GOOD, 12, b"\xc0\x0c"), Rcode.FORMERR, id="a compressed name"),
        pytest.param(patch_bytes(GOOD, 12, b"\x40"), Rcode.FORMERR, id="a reserved label"),
        pytest.param(TOO_LONG, Rcode.FORMERR, id="a query of 5 kB"),
        pytest.param(query("web", 41), Rcode.FORMERR, id="OPT as a question"),
        pytest.param(patch_bytes(GOOD_OPT, 21, b"\3"), Rcode.FORMERR, id="OPT with a name"),
        pytest.param(patch_bytes(GOOD_OPT, 22, b"\0\1"), Rcode.FORMERR, id=(
            "additional record other than OPT"
        )),
        pytest.param(patch_bytes(GOOD_OPT, 27, b"\1"), Rcode.BADVERS, id="EDNS version 1"),
        pytest.param(query("web", flags=0x2800), Rcode.NOTIMP, id="an update"),
        pytest.param(query("web", flags=0x1000), Rcode.NOTIMP, id="a status query"),
        pytest.param(query("web", 252), Rcode.REFUSED, id="AXFR"),
        pytest.param(query("web", 251), Rcode.REFUSED, id="IXFR"),
        pytest.param(patch_bytes(GOOD, len(GOOD) - 2, b"\0\3"), Rcode.REFUSED, id="class CHAOS"),
    ],
)  # fmt: skip
def test_invalid_queries_get_an_error_code(data: bytes, rcode: int) -> None:
    message = error_response(data)
    assert message is not None
    assert (message.rcode, message.identifier, message.answers) == (rcode, 0x1234, ())


def test_short_messages_and_responses_get_no_response() -> None:
    for data in (b"", bytes(11), query("web", flags=0x8180)):
        assert error_response(data) is None


def records(count: int) -> bytes:
    return b"".join(wire.a_record(bytes((10, 0, n >> 8, n & 255))) for n in range(count))


def test_response_has_question_and_zero_ttl() -> None:
    message = parse_response(
        wire.addresses(wire.parse_query(query("WEB", udp=1232)), records(2), 512)
    )
    assert message.question == ("WEB", 1, 1)
    assert message.answers == (("WEB", A, 0, "10.0.0.0"), ("WEB", A, 0, "10.0.0.1"))
    assert (message.is_authoritative, message.is_truncated, message.has_opt) == (True, False, True)


@pytest.mark.slow
@pytest.mark.parametrize("udp", [0, 512, 1232])
@pytest.mark.parametrize("limit", [512, 1232, 4096])
def test_response_fills_the_limit_and_is_marked_truncated(udp: int, limit: int) -> None:
    parsed = wire.parse_query(query("web", udp=udp))
    untruncated = wire.addresses(parsed, records(200), 65535)
    for count in range(0, 256, 5):
        response = wire.addresses(parsed, records(count), limit)
        message = parse_response(response)
        assert len(response) <= limit
        assert message.is_truncated == (len(message.answers) < count)
        assert not message.is_truncated or len(response) > limit - 16
    assert len(parse_response(untruncated).answers) == 200


def test_response_over_tcp_limit_is_truncated() -> None:
    response = wire.addresses(wire.parse_query(query("web")), records(5000), 65535)
    assert len(response) <= 65535
    assert parse_response(response).is_truncated


def test_ptr_response_contains_the_name() -> None:
    message = parse_response(
        wire.pointer(wire.parse_query(query("2.0.0.10.in-addr.arpa", 12)), "web.net")
    )
    assert message.answers == (("2.0.0.10.in-addr.arpa", 12, 0, "web.net"),)


def reply_to(data: bytes, flags: int = 0x8180, identifier: int = 9) -> bytes:
    return struct.pack("!2H", identifier, flags) + data[4:]


def test_reply_is_matched_by_id_and_question() -> None:
    parsed_query = wire.parse_query(query("Example.org"))
    good = reply_to(query("eXample.org"))
    assert wire.read_reply(parsed_query, 9, good) == wire.Reply(0, False)
    assert wire.read_reply(parsed_query, 9, reply_to(query("example.org"), 0x8383)) == wire.Reply(
        3, True
    )
    for bad in (
        b"",
        good[:11],
        reply_to(query("example.org"), identifier=8),
        reply_to(query("example.org"), flags=0x0100),
        reply_to(query("example.com")),
        reply_to(query("example.org", 97)),
        patch_bytes(good, 4, b"\0\0"),
        patch_bytes(good, 4, b"\0\2"),
    ):
        assert wire.read_reply(parsed_query, 9, bad) is None
    # An error response may omit the question.
    headless = struct.pack("!6H", 9, 0x8181, 0, 0, 0, 0)
    assert wire.read_reply(parsed_query, 9, headless) == wire.Reply(Rcode.FORMERR, False)


def test_tcp_framing_round_trips_and_enforces_limit() -> None:
    buffer = bytearray(wire.frame(b"abc") + wire.frame(b"") + b"\0\5xy")
    assert wire.unframe(buffer, 10) == [b"abc", b""]
    assert buffer == b"\0\5xy"
    with pytest.raises(BadQuery):
        wire.unframe(buffer, 4)


# --------------------------------------------------------------------------------------- fuzzing


def make_resolver() -> tuple[LocalResolver, ZoneStore]:
    names = ZoneStore()
    many = record("many", *(f"10.0.1.{n}" for n in range(200)))
    zones = zone("net", record("web", "10.0.0.2"), record("none"), many, subnets=("10.0.0.0/16",))
    names.change_networks(1, (full_change(zones),), (), is_complete=True)
    names.put_scope(scope("s", "net", forwards=True))
    return LocalResolver(names), names


def check_response(data: bytes, *, is_udp: bool) -> None:
    resolver, names = make_resolver()
    response = resolver.respond(names.views["s"], data, is_udp=is_udp)
    if isinstance(response, Query):
        # The forwarded query is unchanged and valid.
        assert response.raw == data
    elif response is not None:
        message = parse_response(response)
        assert message.identifier == int.from_bytes(data[:2], "big")
        assert len(response) <= (4096 if is_udp else 65535)


LABELS = st.sampled_from(["web", "none", "many", "net", "stack", "tasks", "x" * 63, "2", "10"])
NAMES = st.one_of(st.lists(LABELS, max_size=4).map(".".join), st.just("2.0.0.10.in-addr.arpa"))
QUERIES = st.builds(
    lambda name, kind, flags, udp: query(name, kind, flags=flags, udp=udp),
    NAMES,
    st.sampled_from([A, 12, 28, ANY, 41, 252, 65]),
    st.sampled_from([0, 0x0100, 0x0110, 0x2800, 0x8180]),
    st.sampled_from([0, 1, 512, 1232, 65535]),
)


@given(st.binary(max_size=600), st.booleans())
def test_arbitrary_bytes_are_handled_or_dropped(data: bytes, is_udp: bool) -> None:
    check_response(data, is_udp=is_udp)


@given(QUERIES, st.booleans())
def test_arbitrary_query_is_handled(data: bytes, is_udp: bool) -> None:
    check_response(data, is_udp=is_udp)


@pytest.mark.slow
@given(QUERIES, st.lists(st.tuples(st.integers(0, 300), st.integers(0, 255)), max_size=6),
       st.integers(0, 300), st.binary(max_size=12), st.booleans())  # fmt: skip
def test_corrupt_query_is_handled_or_dropped(
    data: bytes, changes: list[tuple[int, int]], cut: int, tail: bytes, is_udp: bool
) -> None:
    corrupt = bytearray(data)
    for offset, value in changes:
        corrupt[offset % len(corrupt)] = value
    check_response(bytes(corrupt[: max(cut, 1)]) + tail, is_udp=is_udp)


@given(QUERIES, st.integers(0, 65535), st.binary(max_size=100))
def test_any_reply_is_parsed_or_ignored(data: bytes, identifier: int, reply: bytes) -> None:
    try:
        parsed_query = wire.parse_query(data)
    except BadQuery:
        return
    wire.read_reply(parsed_query, identifier, reply)
    wire.read_reply(parsed_query, identifier, reply_to(data, identifier=identifier) + reply)


@given(st.binary(max_size=300), st.integers(0, 100))
def test_any_stream_is_split_into_messages_or_rejected(data: bytes, limit: int) -> None:
    buffer = bytearray(data)
    try:
        messages = wire.unframe(buffer, limit)
    except BadQuery:
        return
    assert b"".join(map(wire.frame, messages)) + bytes(buffer) == data
