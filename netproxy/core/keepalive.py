"""Ends HTTP/1.1 keep-alive on the connections of a task that has lost its traffic.

Closing such a connection is never safe. TCP does not show where a response ends, and a client may
already be sending its next request, which it cannot retry. A response with `Connection: close` has
no such race: the client reads it to the end, and sends its next request on a new connection.

The header must replace one of the same length, because the kernel data plane cannot shift TCP
sequence numbers. Only the first data that follows a request line is considered, so response bodies
and other protocols are not changed. `kernel.keepalive.core` implements the same rules in BPF.
"""

from __future__ import annotations

import re

# CONNECT and requests to a forward proxy are excluded, because their target is not a path.
REQUEST_STARTS = (b"GET /", b"HEAD /", b"POST /", b"PUT /", b"PATCH /", b"DELETE /", b"OPTIONS ")
VERSION = b"HTTP/1.1 "
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
# NTLM and Negotiate authenticate a connection, so their challenges must not end it.
CHALLENGES = (b"401", b"407")
# The BPF verifier follows the scan byte by byte, and has a limit on pending branches.
HEAD_LIMIT_BYTES = 2048

# In these patterns, "?" matches any byte, and a lowercase letter also matches its uppercase form.
CONNECTION = b"connection:"
KEEP_ALIVE = b"connection: keep-alive\r\n"
# Replaced only if there is no Connection header. Clients add a missing date (RFC 9110, 6.6.1).
DATE = b"date: ???, ?? ??? ???? ??:??:?? GMT\r"


def build_close_header(pattern: bytes) -> bytes:
    """Return the bytes that replace a match of `KEEP_ALIVE` or `DATE`."""
    line, ending = pattern.split(b"\r")
    return b"Connection:" + b"close".rjust(len(line) - len(CONNECTION)) + b"\r" + ending


def find_replacement(response: bytes) -> tuple[int, bytes] | None:
    """Return an offset in the first bytes of a response, and the header to write there."""
    status = response[len(VERSION) : len(VERSION) + 3]
    if not (response.startswith(VERSION) and b"2" <= status < b"6") or status in CHALLENGES:
        return None
    date_at = 0
    for newline in re.finditer(b"\n", response[:HEAD_LIMIT_BYTES]):
        at = newline.end()
        if response.startswith(b"\r", at):
            is_date = _matches(DATE, response, date_at)
            return (date_at, build_close_header(DATE)) if is_date else None
        if _matches(CONNECTION, response, at):
            is_kept = _matches(KEEP_ALIVE, response, at)
            return (at, build_close_header(KEEP_ALIVE)) if is_kept else None
        if _matches(DATE.split()[0], response, at):
            date_at = at
    return None


def _matches(pattern: bytes, data: bytes, at: int) -> bool:
    expression = re.escape(pattern).replace(rb"\?", b".")
    return re.compile(expression, re.IGNORECASE | re.DOTALL).match(data, at) is not None


class KeepAliveEnder:
    """Applies the rules to the chunks of one relayed connection."""

    __slots__ = ("_awaits_response",)

    def __init__(self) -> None:
        self._awaits_response = False

    def inspect(self, chunk: memoryview, *, is_response: bool) -> None:
        """Inspect a chunk from either side, and change it in place if it starts a response."""
        if not is_response:
            self._awaits_response |= bytes(chunk[:8]).startswith(REQUEST_STARTS)
        elif self._awaits_response and chunk != CONTINUE:
            self._awaits_response = False
            if replacement := find_replacement(bytes(chunk[: HEAD_LIMIT_BYTES + len(DATE)])):
                at, header = replacement
                chunk[at : at + len(header)] = header
