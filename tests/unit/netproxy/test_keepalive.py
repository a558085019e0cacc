"""The relay's rules and the BPF programs end keep-alive identically, and change nothing else."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator

import pytest

from skep.netproxy.core.keepalive import CONTINUE, HttpTracker
from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.keepalive.adapters.programs import create_maps
from skep.netproxy.kernel.keepalive.core.programs import Program
from tests.unit.netproxy.kernel.packets import run_on, tcp

DATE = b"Date: Wed, 30 Dec 2026 06:00:00 GMT"
KEEP_ALIVE, CLOSE = b"Connection: keep-alive", b"Connection:      close"
EMPTY, CHUNKED = b"Content-Length: 0", b"Transfer-Encoding: chunked"
TASK, NEXT_FILTER, SYN, ACK = ("10.0.1.8", 80), -1, 2, 16


def message(*fields: bytes, first: bytes = b"HTTP/1.1 200 OK", body: bytes = b"") -> bytes:
    return b"\r\n".join((first, *fields, b"", body))


def request(*fields: bytes, start: bytes = b"GET /", body: bytes = b"") -> bytes:
    return message(b"Host: api", *fields, first=start + b" HTTP/1.1", body=body)


def length_of(body: bytes) -> bytes:
    return b"Content-Length: %d" % len(body)


GET, KEPT, CLOSED = request(), message(EMPTY, KEEP_ALIVE), message(EMPTY, CLOSE)


class Relayed:
    """One connection through the relay's tracker."""

    def __init__(self) -> None:
        self.is_closing = True
        self._tracker: HttpTracker | None = HttpTracker()

    def send(self, data: bytes, *, is_response: bool = False) -> bytes:
        buffer = bytearray(data)
        if self._tracker is not None:
            self._tracker.is_closing = self.is_closing
            if not self._tracker.follow(memoryview(buffer), is_response=is_response):
                self._tracker = None
        return bytes(buffer)

    def exchange(self, sent: bytes, response: bytes) -> bytes:
        """Send data in each direction, and return what the client receives."""
        assert self.send(sent) == sent
        return self.send(response, is_response=True)


class Forwarded(Relayed):
    """One connection through the programs. Its sequence numbers wrap around."""

    def __init__(self, fds: dict[Program, int], opened: Program | None = Program.RESPONSES) -> None:
        super().__init__()
        self._fds, self._client = fds, ("10.0.1.7", 50_000 if opened else 50_001)
        self.closing = Program.CLOSING
        self.sequences = [2**32 - 20, 2**32 - 30]
        if opened:
            self.run(Program.REQUESTS, b"", SYN)
            self.run(opened, b"", SYN | ACK)

    def run(self, program: Program, data: bytes, flags: int = ACK) -> bytes:
        is_response = program is not Program.REQUESTS
        ends = (TASK, self._client) if is_response else (self._client, TASK)
        numbers = (self.sequences[is_response] % 2**32, 1)
        self.sequences[is_response] += len(data) + bool(flags & SYN)
        sent = tcp(*ends, flags=flags, numbers=numbers, text=data)
        verdict, packet = run_on(self._fds[program], sent)
        received = packet[len(packet) - len(data) :]
        assert verdict == NEXT_FILTER
        assert packet == tcp(*ends, flags=flags, numbers=numbers, text=received)  # the checksum
        return received

    def send(self, data: bytes, *, is_response: bool = False) -> bytes:
        responses = self.closing if self.is_closing else Program.RESPONSES
        return self.run(responses if is_response else Program.REQUESTS, data)


@pytest.fixture(scope="module")
def fds() -> Iterator[dict[Program, int]]:
    if reason := mode.unsupported_reason():
        pytest.skip(reason)
    with contextlib.ExitStack() as stack:
        maps = create_maps(stack)
        loaded = {program: maps.load(program) for program in Program}
        for fd in loaded.values():
            stack.callback(os.close, fd)
        yield loaded


@pytest.fixture(params=["relay", "kernel"])
def connection(request: pytest.FixtureRequest) -> Relayed:
    return Relayed() if request.param == "relay" else Forwarded(request.getfixturevalue("fds"))


def test_connection_header_is_replaced_at_any_offset(connection: Relayed) -> None:
    for first in (b"A: b", b"A: bc", b"Content-Type: a", b"Set-Cookie: " + b"x" * 3000):
        sent = message(first, DATE, KEEP_ALIVE, EMPTY)
        assert connection.exchange(GET, sent) == message(first, DATE, CLOSE, EMPTY)
    sent = message(CHUNKED, b"connection:Keep-Alive", body=b"0\r\n\r\n")
    assert connection.exchange(GET, sent) == sent.replace(b"Keep-Alive", b"     close")


def test_response_without_a_connection_header_keeps_all_of_its_fields(connection: Relayed) -> None:
    sent = message(DATE, b'Signature: headers="date"', b"X-Connection: keep-alive", EMPTY)
    assert connection.exchange(GET, sent) == sent.replace(b"HTTP/1.1", b"HTTP/1.0")


@pytest.mark.parametrize(
    ("sent", "response"),
    [
        (GET, message(CHUNKED, body=b"a\r\n0123456789\r\n1\r\nx\r\n0\r\n\r\n")),
        (GET, message(EMPTY, b"Connection: keep-alive, Upgrade")),
        (GET, message(EMPTY, KEEP_ALIVE, first=b"HTTP/1.1 401 Unauthorized")),
        (GET, message(b"Content-Length: 9", b"Connection: a", first=b"HTTP/1.1 304 Same")),
        (GET, message(b"Connection: a", first=b"HTTP/1.1 204 ")),
        (request(length_of(GET), body=GET), CONTINUE + message(EMPTY, b"Connection: a")),
        (request(CHUNKED, start=b"PUT /a", body=b"1\r\na\r\n0\r\n\r\n"), CLOSED),
    ],
)
def test_later_response_is_changed_instead(
    connection: Relayed, sent: bytes, response: bytes
) -> None:
    assert connection.exchange(sent, response) == response
    assert connection.exchange(GET, KEPT) == CLOSED


@pytest.mark.parametrize(
    ("sent", "response"),
    [
        (request(start=b"CONNECT db:80"), KEPT),
        (request(start=b"HEAD /"), KEPT),
        (request(start=b"GET http://origin/"), KEPT),
        (b"GET /dump.txt\n", KEPT),
        (b"PRI * HTTP/2.0\r\n\r\n", KEPT),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$29\r\n", b"$64\r\n"),
        (b"", KEPT),
        (GET, message(b"Upgrade: tcp", first=b"HTTP/1.1 101 Switching Protocols")),
        (GET, message(first=b"HTTP/1.1 103 Early Hints")),
        (GET, message(KEEP_ALIVE)),
        (GET, message(KEEP_ALIVE, EMPTY, b"Content-Length: 999")),
        (GET, message(KEEP_ALIVE, EMPTY, CHUNKED)),
        (GET, message(KEEP_ALIVE, b"Content-Length: 4294967296")),
        (GET, message(KEEP_ALIVE, b"Transfer-Encoding: gzip, chunked")),
        (GET, message(KEEP_ALIVE, b"A: b", b" " + EMPTY)),
        (GET, message(CHUNKED, body=b"0\r\nA: b\r\n")),
        (GET, message(KEEP_ALIVE, EMPTY, first=b"RTSP/1.0 200 OK")),
        (GET, KEPT[:-2]),
    ],
)
def test_nothing_is_changed_after_anything_but_plain_http(
    connection: Relayed, sent: bytes, response: bytes
) -> None:
    assert connection.exchange(sent, response) == response
    assert [connection.exchange(GET, KEPT) for _ in range(2)] == [KEPT, KEPT]


@pytest.mark.parametrize(
    ("head", "tail"),
    [
        (message(length_of(KEPT)), b""),
        (message(CHUNKED, body=b"%x\r\n" % len(KEPT)), b"\r\n0\r\n\r\n"),
    ],
)
def test_stored_response_that_follows_a_pipelined_request_is_unchanged(
    connection: Relayed, head: bytes, tail: bytes
) -> None:
    connection.is_closing = False
    assert connection.exchange(GET, head) == head
    connection.is_closing = True
    assert connection.exchange(GET, KEPT + tail + KEPT) == KEPT + tail + CLOSED


@pytest.mark.parametrize("field", [b"Connection: close", KEEP_ALIVE])
def test_response_is_changed_only_if_the_client_would_keep_the_connection(
    connection: Relayed, field: bytes
) -> None:
    sent = message(EMPTY)
    assert (connection.exchange(request(field), sent) == sent) == (field != KEEP_ALIVE)


def test_only_the_last_of_pipelined_requests_ends_the_connection(connection: Relayed) -> None:
    assert connection.exchange(GET * 3, KEPT * 3) == KEPT * 2 + CLOSED


def test_uploaded_request_is_not_counted(connection: Relayed) -> None:
    assert connection.exchange(request(length_of(GET), start=b"POST /"), KEPT) == CLOSED
    assert connection.exchange(GET, KEPT) == KEPT


def test_both_planes_agree_on_random_streams_and_keep_the_bodies(fds: dict[Program, int]) -> None:
    rng, changed = random.Random(1), 0
    for _ in range(150):
        planes, is_damaged = (Relayed(), Forwarded(fds)), rng.random() < 0.5
        for _ in range(4):
            body = rng.choice((KEPT, CONTINUE, b"0\r\n\r\n")) * rng.randint(1, 3)
            chunks = b"%X\r\n%b\r\n0\r\n\r\n" % (len(body), body)
            framing, rest = rng.choice(((length_of(body), body), (CHUNKED, chunks)))
            fields = [framing, *rng.sample((DATE, KEEP_ALIVE, b"Content-Type: a", b"C:"), 2)]
            rng.shuffle(fields)
            for text in (request(*fields, body=rest), message(*fields, body=rest)):
                is_response, data = text.startswith(b"HTTP"), bytearray(text)
                if is_damaged and rng.random() < 0.3:
                    data[rng.randrange(len(data))] = rng.choice(b"\0\t\n\r 1:a\xff")
                at = rng.randint(len(data) - len(rest) - 2, len(data))
                parts = (bytes(data[:at]), bytes(data[at:]))
                relayed, forwarded = (
                    b"".join(plane.send(part, is_response=is_response) for part in parts)
                    for plane in planes
                )
                assert relayed == forwarded
                assert is_damaged or relayed.endswith(rest)
                changed += relayed != data
    assert changed > 100


def test_retransmission_is_not_mistaken_for_the_next_response(fds: dict[Program, int]) -> None:
    connection, sent = Forwarded(fds), message(length_of(KEPT), b"Connection: a", body=KEPT)
    assert connection.exchange(GET, sent) == sent
    connection.sequences[True] -= len(KEPT)
    assert connection.exchange(GET, KEPT + KEPT) == KEPT + CLOSED


def test_connection_is_given_up_if_any_of_it_was_missed(fds: dict[Program, int]) -> None:
    assert Forwarded(fds, opened=None).exchange(GET, KEPT) == KEPT
    for is_response in (False, True):
        connection = Forwarded(fds)
        connection.sequences[is_response] += 1
        assert connection.exchange(GET, KEPT) == KEPT


@pytest.mark.parametrize(
    ("opened", "received"), [(Program.CLOSING, CLOSED), (Program.CLOSING_EARLIER, KEPT)]
)
def test_connection_opened_long_after_the_withdrawal_is_kept(
    fds: dict[Program, int], opened: Program, received: bytes
) -> None:
    connection = Forwarded(fds, opened)
    connection.closing = Program.CLOSING_EARLIER
    assert connection.exchange(GET, KEPT) == received
