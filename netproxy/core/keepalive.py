"""Ends HTTP/1.1 keep-alive on the connections of a task that has lost its traffic.

Closing such a connection is never safe, because the client may already be sending its next request,
which it cannot retry. A response that announces the close has no such race: the client reads it to
the end, and sends its next request on a new connection.

In the middle of a stream, a response cannot be told from a body, a tunnel or a database value that
looks like one. Every connection is therefore followed from its first byte, message by message, and
is given up for good at the first byte that is not plainly HTTP/1.1. Only the value of `Connection`
or the protocol version is changed. Both describe the connection rather than the message, so any
intermediary may change them (RFC 9110, 7.6.1 and 2.5).

`kernel.keepalive.core` implements the same rules in BPF.
"""

from __future__ import annotations

import re

# The responses to HEAD and CONNECT are framed differently.
METHODS = (b"GET", b"POST", b"PUT", b"PATCH", b"DELETE", b"OPTIONS")
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
BODYLESS = (b"204", b"304")
# NTLM and Negotiate authenticate a connection, so their challenges must not end it.
CHALLENGES = (b"401", b"407")
# Bodies and chunks stay far below half of TCP's sequence space.
LENGTH_DIGITS, CHUNK_DIGITS = 9, 7

# A replacement has the original's length, because the kernel cannot shift TCP sequence numbers. If
# a retransmission mixes the two, the result is still a valid header.
KEEP_ALIVE, CLOSE = b"keep-alive\r\n", b"     close\r\n"
# Without a Connection header, the version decides. HTTP/1.0 has no chunked bodies.
OLD_VERSION, VERSION_AT = b"/1.0", len(b"HTTP")

_FIELDS = rb"(?:[!-9;-~]+:[^\r\n\0]*\r\n)*\r\n"
_REQUEST = re.compile(rb"(?:%b) /[^ \r\n\0]* HTTP/1\.1\r\n%b" % (b"|".join(METHODS), _FIELDS))
_RESPONSE = re.compile(rb"HTTP/1\.1 ([2-5][0-9]{2}) [^\r\n\0]*\r\n" + _FIELDS)
_FRAMING = re.compile(rb"\n(?:content-length|transfer-encoding):.*")
_BODY = re.compile(
    rb"\n(?:content-length: *([0-9]{1,%d})|transfer-encoding: *chunked)\r" % LENGTH_DIGITS
)
_KEPT = re.compile(rb"\nconnection: *" + KEEP_ALIVE)
_CHUNK = re.compile(rb"([0-9a-fA-F]{1,%d})\r\n" % CHUNK_DIGITS)


class Stream:
    """One direction of a connection."""

    __slots__ = ("heads", "is_after_chunks", "is_chunked", "opaque_bytes")

    def __init__(self) -> None:
        self.heads = 0
        self.is_chunked = False
        self.is_after_chunks = False
        self.opaque_bytes = 0
        """The rest of the current body or chunk, which need not be inspected."""


class HttpTracker:
    """Follows one relayed connection. While `is_closing` is set, it also ends keep-alive."""

    __slots__ = ("_change", "is_closing", "streams")

    def __init__(self) -> None:
        self._change: tuple[int, bytes] | None = None
        self.is_closing = False
        self.streams = (Stream(), Stream())
        """The requests and the responses."""

    def follow(self, data: memoryview, *, is_response: bool) -> bool:
        """Inspect the next data from one side, and possibly change a response's head in place.

        Returns False if the connection must be given up, which includes a head that is split.
        """
        stream = self.streams[is_response]
        at: int | None = stream.opaque_bytes
        while at is not None and at < len(data):
            if stream.is_chunked:
                at = _pass_chunk(stream, data, at)
            else:
                at = self._pass_response(data, at) if is_response else self._pass_request(data, at)
        if at is None:
            return False
        stream.opaque_bytes = at - len(data)
        if self._change is not None:
            (at, text), self._change = self._change, None
            data[at : at + len(text)] = text
        return True

    def _pass_request(self, data: memoryview, at: int) -> int | None:
        if (head := _REQUEST.match(data, at)) is None:
            return None
        text = head[0].lower()
        # A client that closes the connection or upgrades it needs no announcement.
        if b"\nconnection:" in text and not _KEPT.search(text):
            return None
        size = _start_body(self.streams[0], text, default=0)
        return None if size is None else head.end() + size

    def _pass_response(self, data: memoryview, at: int) -> int | None:
        requests, responses = self.streams
        if (head := _RESPONSE.match(data, at)) is None:
            return at + len(CONTINUE) if data[at : at + len(CONTINUE)] == CONTINUE else None
        text, is_bodyless = head[0].lower(), head[1] in BODYLESS
        size = _start_body(responses, text, default=0 if is_bodyless else None)
        if size is None or responses.heads > requests.heads:
            return None
        # A client that has pipelined further requests would lose them.
        if self.is_closing and responses.heads == requests.heads and head[1] not in CHALLENGES:
            if kept := _KEPT.search(text):
                self._change = at + kept.end() - len(CLOSE), CLOSE
            elif b"\nconnection:" not in text and not responses.is_chunked:
                self._change = at + VERSION_AT, OLD_VERSION
        responses.is_chunked &= not is_bodyless
        return head.end() + (0 if is_bodyless else size)


def _start_body(stream: Stream, head: bytes, default: int | None) -> int | None:
    """Count a lowercase head, and return the opaque bytes that follow it, if that is certain."""
    stream.heads += 1
    if not (fields := _FRAMING.findall(head)):
        return default
    if len(fields) > 1 or (body := _BODY.fullmatch(fields[0])) is None:
        return None
    stream.is_chunked = body[1] is None
    return int(body[1] or 0)


def _pass_chunk(stream: Stream, data: memoryview, at: int) -> int | None:
    if stream.is_after_chunks:
        stream.is_chunked = stream.is_after_chunks = False
        # Trailers are not followed.
        return at + 2 if bytes(data[at : at + 2]) == b"\r\n" else None
    if (line := _CHUNK.match(data, at)) is None:
        return None
    size = int(line[1], 16)
    stream.is_after_chunks = not size
    return line.end() + (size + 2 if size else 0)
