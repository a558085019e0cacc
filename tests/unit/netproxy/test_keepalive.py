"""The relay's rules and the BPF programs end keep-alive identically, and change nothing else."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

import pytest

from skep.netproxy.core.keepalive import CONTINUE, HEAD_LIMIT_BYTES, KeepAliveEnder
from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.keepalive.adapters.programs import COLLECTION
from skep.netproxy.kernel.keepalive.core import Program
from tests.unit.netproxy.kernel.packets import run_on, tcp

POST = b"POST /orders HTTP/1.1\r\nHost: api\r\nContent-Length: 0\r\n\r\n"
DATE = b"Date: Wed, 30 Dec 2026 06:00:00 GMT"
KEEP_ALIVE = b"Connection: keep-alive"
CLOSE, CLOSE_FOR_DATE = b"Connection:      close", b"Connection:                   close"
CLIENT, TASK = ("10.0.1.7", 50_000), ("10.0.1.8", 80)
NEXT_FILTER, SYN = -1, 2

Exchange = Callable[..., list[bytes]]
"""Takes a request and the task's chunks, and returns the chunks that the client receives."""


def response(*headers: bytes, status: bytes = b"HTTP/1.1 200 OK", body: bytes = b"") -> bytes:
    return b"\r\n".join((status, *headers, b"", body))


def through_relay(request: bytes, *chunks: bytes) -> list[bytes]:
    ender, buffers = KeepAliveEnder(), [bytearray(chunk) for chunk in chunks]
    ender.inspect(memoryview(request), is_response=False)
    for buffer in buffers:
        ender.inspect(memoryview(buffer), is_response=True)
    return list(map(bytes, buffers))


class Kernel:
    """The loaded programs. Each exchange is on a new connection."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        maps = COLLECTION.create_maps(stack)
        self._fds = {program: maps.load(program) for program in Program}
        for fd in self._fds.values():
            stack.callback(os.close, fd)
        self._client = CLIENT

    def connect(self, program: Program) -> None:
        self._client = (CLIENT[0], self._client[1] + 1)
        run_on(self._fds[program], tcp(self._client, TASK, flags=SYN, numbers=(1, 0), text=b""))

    def request(self, program: Program, text: bytes, sequence: int) -> None:
        packet = tcp(self._client, TASK, numbers=(2, sequence), text=text)
        assert run_on(self._fds[program], packet) == (NEXT_FILTER, packet)

    def respond(self, text: bytes, sequence: int) -> bytes:
        def build(payload: bytes) -> bytes:
            return tcp(TASK, self._client, numbers=(sequence % 2**32, 3), text=payload)

        verdict, packet = run_on(self._fds[Program.RESPONSES], build(text))
        received = packet[-len(text) :]
        assert (verdict, packet) == (NEXT_FILTER, build(received))  # including the checksum
        return received

    def exchange(self, request: bytes, *chunks: bytes) -> list[bytes]:
        sequence, received = 2**32 - 10, []
        self.connect(Program.REQUESTS)
        self.request(Program.REQUESTS, request, sequence)
        for chunk in chunks:
            received.append(self.respond(chunk, sequence))
            sequence += len(chunk)
        return received


@pytest.fixture(scope="module")
def kernel() -> Iterator[Kernel]:
    if reason := mode.unsupported_reason():
        pytest.skip(reason)
    with contextlib.ExitStack() as stack:
        yield Kernel(stack)


@pytest.fixture(params=["relay", "kernel"])
def exchange(request: pytest.FixtureRequest) -> Exchange:
    if request.param == "relay":
        return through_relay
    kernel: Kernel = request.getfixturevalue("kernel")
    return kernel.exchange


@pytest.mark.parametrize("first", [b"A: b", b"A: bc", b"Set-Cookie: " + b"x" * 1800])
def test_one_header_is_replaced_at_any_offset(exchange: Exchange, first: bytes) -> None:
    for before, after in (
        ((DATE, KEEP_ALIVE, b"Z: z"), (DATE, CLOSE, b"Z: z")),
        ((b"connection: Keep-Alive", DATE), (CLOSE, DATE)),
        ((DATE, b"Z: z"), (CLOSE_FOR_DATE, b"Z: z")),
        ((DATE.replace(b"Date", b"date"),), (CLOSE_FOR_DATE,)),
    ):
        assert exchange(POST, response(first, *before)) == [response(first, *after)]


@pytest.mark.parametrize(
    "text",
    [
        response(DATE, b"Connection: close"),
        response(DATE, b"Connection: keep-alive, Upgrade"),
        response(b"X-Connection: keep-alive", b"Last-" + DATE),
        response(b"Date: today", b"Expires: 30 Dec 2026 06:00:00 GMT"),
        response(b"A: b", body=response(DATE, KEEP_ALIVE)),
        response(DATE, b"A: " + b"x" * HEAD_LIMIT_BYTES, KEEP_ALIVE),
        response(DATE)[:-2],
        response(DATE, KEEP_ALIVE)[:-6],
        response(DATE, status=b"HTTP/1.1 101 Switching Protocols"),
        response(DATE, status=b"HTTP/1.1 103 Early Hints"),
        response(DATE, KEEP_ALIVE, status=b"HTTP/1.1 401 Unauthorized"),
        response(DATE, KEEP_ALIVE, status=b"RTSP/1.0 200 OK"),
    ],
    ids=lambda text: repr(text[9:70]),
)
def test_other_responses_are_unchanged(exchange: Exchange, text: bytes) -> None:
    assert exchange(POST, text) == [text]


@pytest.mark.parametrize(
    "sent", [b"CONNECT db:5432 HTTP/1.1\r\n\r\n", b"PRI * HTTP/2.0\r\n\r\n", b"GET key\r\n", b"Q"]
)
def test_replies_in_other_protocols_are_unchanged(exchange: Exchange, sent: bytes) -> None:
    assert exchange(sent, response(DATE, KEEP_ALIVE)) == [response(DATE, KEEP_ALIVE)]


def test_part_of_a_body_that_looks_like_a_response_is_unchanged(exchange: Exchange) -> None:
    text = response(KEEP_ALIVE)
    assert exchange(POST, text, text) == [response(CLOSE), text]


def test_response_after_continue_is_changed(exchange: Exchange) -> None:
    assert exchange(POST, CONTINUE, response(KEEP_ALIVE)) == [CONTINUE, response(CLOSE)]


def test_retransmission_is_changed_in_the_same_way(kernel: Kernel) -> None:
    kernel.connect(Program.REQUESTS)
    kernel.request(Program.REQUESTS, POST, 500)
    assert [kernel.respond(response(DATE), 500) for _ in range(2)] == [response(CLOSE_FOR_DATE)] * 2


@pytest.mark.parametrize(
    ("opened_under", "header"), [(Program.REQUESTS, CLOSE), (Program.EARLIER_REQUESTS, KEEP_ALIVE)]
)
def test_connection_opened_long_after_the_withdrawal_is_kept(
    kernel: Kernel, opened_under: Program, header: bytes
) -> None:
    kernel.connect(opened_under)
    kernel.request(Program.EARLIER_REQUESTS, POST, 500)
    assert kernel.respond(response(KEEP_ALIVE), 500) == response(header)
