"""The heads and chunk sizes of HTTP/1.1, as a table that a BPF program runs without branches.

It accepts what `netproxy.core.keepalive` accepts. Each state has an entry for every byte: the next
state, a multiplier and a digit that accumulate a size, and marks that accumulate what was seen.
"""

from __future__ import annotations

import enum
import functools

from skep.netproxy.core import keepalive

STATES, ENTRY_BYTES = 256, 4
TABLE_BYTES = STATES * 256 * ENTRY_BYTES
NEXT_STATE, MULTIPLIER, DIGIT, MARKS = range(ENTRY_BYTES)


class State(enum.IntEnum):
    """The states that a program knows. Those before `REQUEST` are final, and consume nothing."""

    INVALID = 0
    AFTER_HEAD = 1
    AFTER_CHUNK_SIZE = 2
    BEFORE_HEAD = 3
    REQUEST = 4
    RESPONSE = 5
    CHUNK_SIZE = 6
    END_OF_CHUNKS = 7


class Mark(enum.IntFlag):
    """What the bytes of one head have shown. `CONSUMED` applies to a single byte."""

    NONE = 0
    CONSUMED = 1
    KEPT = 2
    """Set by the last byte of `keepalive.KEEP_ALIVE`."""
    CONNECTION = 4
    LENGTH = 8
    CHUNKED = 16
    BODYLESS = 32
    CHALLENGE = 64


_TEXT = bytes(byte for byte in range(256) if byte not in b"\r\n\0")
_NAME = bytes(byte for byte in range(ord("!"), ord("~") + 1) if byte != ord(":"))
_DECIMAL, _HEXADECIMAL = b"0123456789", b"0123456789abcdefABCDEF"


class _Table:
    """A table under construction. A missing entry leads to `State.INVALID`."""

    def __init__(self) -> None:
        self.rows = [bytearray(256 * ENTRY_BYTES) for _ in State]
        for state in range(State.REQUEST):
            self.rows[state][:] = bytes((state, 1, 0, 0)) * 256
        self._children: dict[tuple[int, int], int] = {}

    def add(self, like: int = State.INVALID) -> int:
        """Return a new state, which starts with the entries of another."""
        self.rows.append(self.rows[like].copy())
        return len(self.rows) - 1

    def link(self, state: int, accepted: bytes, target: int, mark: Mark = Mark.NONE) -> None:
        """Make each of the accepted bytes lead to `target`."""
        entry = bytes((target, 1, 0, mark | Mark.CONSUMED))
        for byte in accepted:
            self.rows[state][byte * ENTRY_BYTES : (byte + 1) * ENTRY_BYTES] = entry

    def spell(
        self, state: int, text: bytes, otherwise: int = State.INVALID, *, any_case: bool = False
    ) -> int:
        """Return the state after `text`. After a part of it, other bytes act as in `otherwise`."""
        for byte in text:
            if (state, byte) not in self._children:
                child, letter = self.add(otherwise), bytes((byte,))
                self.link(state, letter + letter.upper() if any_case else letter, child)
                self._children[state, byte] = child
            state = self._children[state, byte]
        return state

    def add_number(self, state: int, digits: bytes, limit: int, after_return: int) -> None:
        """Accept up to `limit` digits and a carriage return."""
        base = 10 if digits == _DECIMAL else 16
        for _ in range(limit):
            following = self.add()
            for byte in digits:
                entry = bytes((following, base, int(chr(byte), base), Mark.CONSUMED))
                self.rows[state][byte * ENTRY_BYTES : (byte + 1) * ENTRY_BYTES] = entry
            self.link(following, b"\r", after_return)
            state = following

    def add_newline(self, target: int, mark: Mark = Mark.NONE) -> int:
        """Return a state that accepts only a line feed."""
        state = self.add()
        self.link(state, b"\n", target, mark)
        return state


@functools.cache
def build_table() -> bytes:
    """Return the entries, indexed by state and then by byte."""
    table = _Table()
    # A head may declare its framing only once, so the fields after that have their own states.
    framed, _ = _add_fields(table, None)
    fields, rest_of_line = _add_fields(table, framed)
    _add_request_line(table, fields)
    _add_status_line(table, rest_of_line)
    chunk = table.add_newline(State.AFTER_CHUNK_SIZE)
    table.add_number(State.CHUNK_SIZE, _HEXADECIMAL, keepalive.CHUNK_DIGITS, chunk)
    table.link(State.END_OF_CHUNKS, b"\r", table.add_newline(State.BEFORE_HEAD))
    assert len(table.rows) <= STATES
    return b"".join(table.rows).ljust(TABLE_BYTES, b"\0")


def _add_request_line(table: _Table, fields: int) -> None:
    target = table.add()
    for method in keepalive.METHODS:
        table.link(table.spell(State.REQUEST, method + b" "), b"/", target)
    table.link(target, _TEXT, target)
    table.link(table.spell(target, b" HTTP/1.1\r"), b"\n", fields)


def _add_status_line(table: _Table, rest_of_line: int) -> None:
    status = table.spell(State.RESPONSE, b"HTTP/1.1 ")
    after_three, after_two, after_one = table.add(), table.add(), table.add()
    table.link(after_three, b" ", rest_of_line)
    table.link(after_two, _DECIMAL, after_three)
    table.link(after_one, _DECIMAL, after_two)
    table.link(status, b"2345", after_one)
    marks = {keepalive.BODYLESS: Mark.BODYLESS, keepalive.CHALLENGES: Mark.CHALLENGE}
    for codes, mark in marks.items():
        for code in codes:
            state = table.spell(table.spell(status, code[:1], after_one), code[1:2], after_two)
            table.link(state, code[2:], after_three, mark)
    table.link(table.spell(State.RESPONSE, keepalive.CONTINUE[:-1]), b"\n", State.BEFORE_HEAD)


def _add_fields(table: _Table, framed: int | None) -> tuple[int, int]:
    """Return the states at the start of a line, and within a value.

    `framed` is the start of a line after the framing was declared, or None to create that state.
    """
    line, name, value = table.add(), table.add(), table.add()
    table.link(line, _NAME, name)
    table.link(line, b"\r", table.add_newline(State.AFTER_HEAD))
    table.link(name, _NAME, name)
    table.link(name, b":", value)
    table.link(value, _TEXT, value)
    table.link(value, b"\r", table.add_newline(line))

    def add_field(text: bytes, mark: Mark, otherwise: int = State.INVALID) -> int:
        start = table.add(otherwise)
        table.link(table.spell(line, text, name, any_case=True), b":", start, mark)
        table.link(start, b" ", start)
        return start

    connection = add_field(b"connection", Mark.CONNECTION, value)
    kept = table.spell(connection, keepalive.KEEP_ALIVE.strip(), value, any_case=True)
    table.link(kept, b"\r", table.add_newline(line, Mark.KEPT))
    length = add_field(b"content-length", Mark.LENGTH)
    encoding = add_field(b"transfer-encoding", Mark.CHUNKED)
    if framed is not None:
        newline = table.add_newline(framed)
        table.add_number(length, _DECIMAL, keepalive.LENGTH_DIGITS, newline)
        table.link(table.spell(encoding, b"chunked", any_case=True), b"\r", newline)
    return line, value
