"""Parses DNS queries and builds responses in wire format (RFC 1035, RFC 6891).

A general-purpose library would take ten times as long per query. Parsing is strict: stub resolvers
send exactly one question and at most one OPT record, and anything else is rejected. Malformed input
raises only `BadQuery`.

All records have a TTL of 0. Tasks come and go within seconds, so a cached address might already
belong to another task, and a lookup takes only tens of microseconds. For the same reason, negative
responses omit the SOA record, which makes them uncacheable.
"""

from __future__ import annotations

import enum
import struct

from msgspec import Struct

HEADER_BYTES = 12
# A question has at most 255 + 4 bytes; the rest is for EDNS options such as padding.
QUERY_LIMIT_BYTES = 4096
MESSAGE_LIMIT_BYTES = 65535
NAME_LIMIT_BYTES = 255
LABEL_LIMIT_BYTES = 63
# The default UDP payload size (RFC 1035), and the largest size a client may advertise. These
# packets never leave the machine, so fragmentation is not a concern.
PLAIN_UDP_BYTES = 512
LARGEST_UDP_BYTES = 4096
# The UDP payload size that Skep advertises, which avoids fragmentation (DNS Flag Day 2020).
OUR_UDP_BYTES = 1232
# An A record: a pointer to the question's name, type, class, ttl, length, address.
A_RECORD_BYTES = 16

_HEADER = struct.Struct("!HHHHHH")
_COUNTS = struct.Struct("!HHHHH")  # the header after the ID
_TYPE_AND_CLASS = struct.Struct("!HH")
_OPT = struct.Struct("!xHHBBHH")
_OPT_FIXED_BYTES = _OPT.size
_A_RECORD_HEAD = struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4)
_PTR_RECORD_HEAD = struct.pack("!HHHI", 0xC00C, 12, 1, 0)

_IS_ANSWER, _OPCODE, _IS_AUTHORITATIVE = 0x8000, 0x7800, 0x0400
_IS_TRUNCATED, _WANTS_RECURSION, _HAS_RECURSION = 0x0200, 0x0100, 0x0080

CLASS_IN = 1


class Type(enum.IntEnum):
    """Record types that the server handles specially."""

    A = 1
    PTR = 12
    AAAA = 28
    OPT = 41
    IXFR = 251
    AXFR = 252
    ANY = 255


class Rcode(enum.IntEnum):
    """Response codes."""

    NOERROR = 0
    FORMERR = 1
    SERVFAIL = 2
    NXDOMAIN = 3
    NOTIMP = 4
    REFUSED = 5
    BADVERS = 16


class BadQuery(Exception):
    """An invalid or unsupported query.

    `response` is the error to send back, or None if the message must be dropped silently.
    """

    def __init__(self, reason: str, response: bytes | None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.response = response


class Query(Struct, frozen=True, gc=False):
    """A parsed DNS query with a single question."""

    raw: bytes
    flags: int
    name: str
    """Lowercase name with no trailing dot. Dots in labels are escaped as in a zone file."""
    type: int
    question: bytes
    udp_bytes: int
    """The largest response that the client accepts over UDP."""
    has_opt: bool


def parse_query(data: bytes) -> Query:
    """Parse a DNS query.

    Raises:
        BadQuery: The query is malformed or unsupported.
    """
    if len(data) < HEADER_BYTES:
        raise BadQuery(f"message of {len(data)} bytes is shorter than a DNS header", None)
    _, flags, questions, answers, authorities, additional = _HEADER.unpack_from(data)
    if flags & _IS_ANSWER:
        raise BadQuery("message is a response, not a query", None)
    if flags & _OPCODE:
        raise BadQuery("unsupported opcode", _header_only(data, flags, Rcode.NOTIMP))
    try:
        if questions != 1 or answers or authorities or additional > 1:
            raise ValueError("query must contain exactly one question")
        if len(data) > QUERY_LIMIT_BYTES:
            raise ValueError(f"query exceeds {QUERY_LIMIT_BYTES} bytes")
        name, end = _read_name(data, HEADER_BYTES)
        kind, klass = _TYPE_AND_CLASS.unpack_from(data, end)
        end += _TYPE_AND_CLASS.size
        udp_bytes, version = _read_opt(data, end) if additional else (PLAIN_UDP_BYTES, 0)
        if not additional and len(data) != end:
            raise ValueError("trailing bytes after the question")
        if kind == Type.OPT:
            raise ValueError("OPT is not a valid query type")
    except (ValueError, IndexError, struct.error) as error:
        raise BadQuery(str(error), _header_only(data, flags, Rcode.FORMERR)) from None
    query = Query(data, flags, name, kind, data[HEADER_BYTES:end], udp_bytes, additional == 1)
    if version:
        raise BadQuery(f"unsupported EDNS version {version}", failure(query, Rcode.BADVERS))
    if klass != CLASS_IN or kind in (Type.AXFR, Type.IXFR):
        raise BadQuery(
            f"unsupported query: class {klass}, type {kind}", failure(query, Rcode.REFUSED)
        )
    return query


def _read_name(data: bytes, at: int) -> tuple[str, int]:
    """Return the name at offset `at` and its end offset. Raises ValueError or IndexError."""
    labels = []
    start = at
    while length := data[at]:
        if length > LABEL_LIMIT_BYTES:
            raise ValueError("name is compressed or has a label that is too long")
        at += 1
        label = data[at : at + length]
        if b"." in label or b"\\" in label:
            label = label.replace(b"\\", b"\\\\").replace(b".", b"\\.")
        labels.append(label)
        at += length
        if at - start >= NAME_LIMIT_BYTES:
            raise ValueError(f"name exceeds {NAME_LIMIT_BYTES} bytes")
    return b".".join(labels).lower().decode("latin-1"), at + 1


def _read_opt(data: bytes, at: int) -> tuple[int, int]:
    """Return the client's UDP payload size and EDNS version from the OPT record.

    Raises ValueError, IndexError or struct.error if the record is malformed.
    """
    if data[at] != 0:
        raise ValueError("additional record is not an OPT record")
    kind, udp_bytes, _, version, _, length = _OPT.unpack_from(data, at)
    if kind != Type.OPT:
        raise ValueError("additional record is not an OPT record")
    if at + _OPT_FIXED_BYTES + length != len(data):
        raise ValueError("OPT record length does not match its data")
    return min(max(udp_bytes, PLAIN_UDP_BYTES), LARGEST_UDP_BYTES), version


# ----------------------------------------------------------------------------------- responses


def failure(query: Query, rcode: Rcode) -> bytes:
    """Build a non-authoritative error response."""
    return _assemble(query, 0, rcode, b"", 0)


def truncated(query: Query) -> bytes:
    """Build an empty truncated response, which tells the client to retry over TCP."""
    return _assemble(query, _IS_TRUNCATED, Rcode.NOERROR, b"", 0)


def nxdomain(query: Query) -> bytes:
    """Build an authoritative NXDOMAIN response."""
    return _assemble(query, _IS_AUTHORITATIVE, Rcode.NXDOMAIN, b"", 0)


def empty(query: Query) -> bytes:
    """Build a NODATA response: the name exists but has no record of the requested type.

    This matters for AAAA queries, because stub resolvers apply NXDOMAIN to the whole name,
    including its A records.
    """
    return _assemble(query, _IS_AUTHORITATIVE, Rcode.NOERROR, b"", 0)


def addresses(query: Query, records: bytes, limit_bytes: int) -> bytes:
    """Build a response with as many A records (see `a_record`) as fit in `limit_bytes`.

    A truncated response still carries records, because musl has supported TCP only since 2022 and
    older versions use whatever arrives over UDP.
    """
    available = limit_bytes - HEADER_BYTES - len(query.question) - query.has_opt * _OPT_FIXED_BYTES
    fits = max(available, 0) // A_RECORD_BYTES * A_RECORD_BYTES
    flags = _IS_AUTHORITATIVE
    if len(records) > fits:
        flags |= _IS_TRUNCATED
        records = records[:fits]
    return _assemble(query, flags, Rcode.NOERROR, records, len(records) // A_RECORD_BYTES)


def pointer(query: Query, name: str) -> bytes:
    """Build a PTR response. Raises ValueError if `name` is invalid."""
    encoded = encode_name(name)
    record = _PTR_RECORD_HEAD + len(encoded).to_bytes(2, "big") + encoded
    return _assemble(query, _IS_AUTHORITATIVE, Rcode.NOERROR, record, 1)


def a_record(address: bytes) -> bytes:
    """Encode an A record that maps the queried name to a packed IPv4 address."""
    assert len(address) == 4
    return _A_RECORD_HEAD + address


def _assemble(query: Query, flags: int, rcode: Rcode, records: bytes, count: int) -> bytes:
    flags |= _IS_ANSWER | _HAS_RECURSION | (query.flags & _WANTS_RECURSION) | (rcode & 15)
    counts = _COUNTS.pack(flags, 1, count, 0, query.has_opt)
    if not query.has_opt:
        return query.raw[:2] + counts + query.question + records
    opt = _OPT.pack(Type.OPT, OUR_UDP_BYTES, rcode >> 4, 0, 0, 0)
    return query.raw[:2] + counts + query.question + records + opt


def _header_only(data: bytes, flags: int, rcode: Rcode) -> bytes:
    """Build a header-only response for a query that could not be parsed."""
    flags = _IS_ANSWER | (flags & (_OPCODE | _WANTS_RECURSION)) | rcode
    return _HEADER.pack(int.from_bytes(data[:2], "big"), flags, 0, 0, 0, 0)


def encode_name(name: str) -> bytes:
    """Encode a name, with or without a trailing dot, in wire format.

    Raises:
        ValueError: A label is empty or too long, or the name is too long or not ASCII.
    """
    encoded = bytearray()
    for label in name.removesuffix(".").split("."):
        part = label.encode("ascii")
        if not 0 < len(part) <= LABEL_LIMIT_BYTES:
            raise ValueError(
                f"invalid name {name!r}: each label must be 1 to {LABEL_LIMIT_BYTES} characters"
            )
        encoded += bytes((len(part),)) + part
    if len(encoded) >= NAME_LIMIT_BYTES:
        raise ValueError(f"invalid name {name!r}: must be at most {NAME_LIMIT_BYTES} bytes")
    return bytes(encoded) + b"\0"


# ---------------------------------------------------------------------------------- forwarding


def with_id(message: bytes, identifier: int) -> bytes:
    """Return a copy of the message with a different ID."""
    return identifier.to_bytes(2, "big") + message[2:]


def id_of(message: bytes) -> int:
    """Return the ID of a message."""
    return int.from_bytes(message[:2], "big")


class Reply(Struct, frozen=True):
    """The relevant header fields of an upstream resolver's response."""

    rcode: int
    is_truncated: bool


def read_reply(query: Query, identifier: int, data: bytes) -> Reply | None:
    """Parse an upstream response, or return None if it does not match the query and ID.

    Only error responses may omit the question.
    """
    if len(data) < HEADER_BYTES:
        return None
    reply_id, flags, questions, _, _, _ = _HEADER.unpack_from(data)
    if reply_id != identifier or not flags & _IS_ANSWER or flags & _OPCODE:
        return None
    reply = Reply(flags & 15, bool(flags & _IS_TRUNCATED))
    if questions == 0 and reply.rcode not in (Rcode.NOERROR, Rcode.NXDOMAIN):
        return reply
    echoed = data[HEADER_BYTES : HEADER_BYTES + len(query.question)]
    is_ours = echoed[:-4].lower() == query.question[:-4].lower() and (
        echoed[-4:] == query.question[-4:]
    )
    return reply if questions == 1 and is_ours else None


# ------------------------------------------------------------------------------------- framing


def frame(message: bytes) -> bytes:
    """Add the length prefix that DNS over TCP requires."""
    assert len(message) <= MESSAGE_LIMIT_BYTES
    return len(message).to_bytes(2, "big") + message


def unframe(buffer: bytearray, limit_bytes: int) -> list[bytes]:
    """Remove and return all complete messages from the start of `buffer`.

    Raises:
        BadQuery: A message is longer than `limit_bytes`. No response should be sent.
    """
    messages = []
    while len(buffer) >= 2:
        length = int.from_bytes(buffer[:2], "big")
        if length > limit_bytes:
            raise BadQuery(f"TCP message of {length} bytes is too long", None)
        if len(buffer) < 2 + length:
            break
        messages.append(bytes(buffer[2 : 2 + length]))
        del buffer[: 2 + length]
    return messages
