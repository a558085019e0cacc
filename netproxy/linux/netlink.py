"""A netlink socket in one network namespace, with many requests in one system call.

pyroute2's socket has an event loop of its own and sends one request at a time, and making a request
took it 0.3 ms. The kernel carries out all requests of one call before the call returns, even if
this process dies meanwhile. So an interface that is made and tagged by one call is never found
without its tag.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
from collections.abc import Iterator, Sequence

# Acknowledgements of one batch must fit into the receive buffer.
BATCH = 64
RECEIVE_BUFFER_BYTES = 1 << 20
RECEIVE_BYTES = 1 << 17
# The kernel answers before the request returns, so this is never reached in normal operation.
ANSWER_TIMEOUT_S = 10.0
DUMP_ATTEMPTS = 5

SOL_NETLINK = 270
NETLINK_NETFILTER = 12
NETLINK_CAP_ACK, NETLINK_EXT_ACK, NETLINK_GET_STRICT_CHK = 10, 11, 12
SO_NETNS_COOKIE = 71
NLMSG_ERROR, NLMSG_DONE = 2, 3
NLM_F_REQUEST, NLM_F_ACK, NLM_F_DUMP = 0x1, 0x4, 0x300
NLM_F_DUMP_INTR = 0x10
NLMSGERR_ATTR_MSG = 1

_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence number, port
HEADER_BYTES = _HEADER.size
_ERROR = struct.Struct("=i")
_ATTRIBUTE = struct.Struct("=HH")
_NUMBER_MASK = 0x3FFF  # the other bits are flags

Message = bytearray
"""One request, complete but for its sequence number."""


def message(number: int, flags: int, fields: bytes, attributes: bytes = b"") -> Message:
    """A request of this type, with the fields that all requests of the type have."""
    length = _HEADER.size + len(fields) + len(attributes)
    header = _HEADER.pack(length, number, flags | NLM_F_REQUEST | NLM_F_ACK, 0, 0)
    return bytearray(b"".join((header, fields, attributes)))


def attribute(number: int, value: bytes) -> bytes:
    """One attribute of a request."""
    padding = b"\0" * (-len(value) % 4)
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), number) + value + padding


def attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """The attributes of an answer, by number."""
    at = 0
    while at + _ATTRIBUTE.size <= len(data):
        length, number = _ATTRIBUTE.unpack_from(data, at)
        if length < _ATTRIBUTE.size:
            break
        yield number & _NUMBER_MASK, data[at + _ATTRIBUTE.size : at + length]
        at += (length + 3) & ~3


class Netlink:
    """A socket of the namespace that the calling thread is in when it is made.

    It keeps that namespace alive until it is closed. Not for several threads at once. `family` is
    the part of the kernel that it speaks to.
    """

    def __init__(self, family: int = socket.NETLINK_ROUTE) -> None:
        self._socket = socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, family
        )
        self._sequence = 0
        try:
            for option in (NETLINK_CAP_ACK, NETLINK_EXT_ACK, NETLINK_GET_STRICT_CHK):
                self._socket.setsockopt(SOL_NETLINK, option, 1)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
            self._socket.settimeout(ANSWER_TIMEOUT_S)
            self._socket.bind((0, 0))
        except OSError:
            self._socket.close()
            raise

    def __enter__(self) -> Netlink:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Let go of the namespace; idempotent."""
        self._socket.close()

    def cookie(self) -> int:
        """The number by which the kernel knows this namespace, and which it never reuses."""
        raw = self._socket.getsockopt(socket.SOL_SOCKET, SO_NETNS_COOKIE, 8)
        return int.from_bytes(raw, sys.byteorder)

    def attempt(self, requests: Sequence[Message]) -> list[OSError | None]:
        """Carry out all requests in order, whatever becomes of the others; returns their errors.

        Raises OSError if the socket itself fails.
        """
        results: list[OSError | None] = []
        for start in range(0, len(requests), BATCH):
            results.extend(self._batch(requests[start : start + BATCH]))
        return results

    def ask(self, requests: Sequence[Message], *, but_for: Sequence[int] = ()) -> None:
        """Carry out all requests; raises the first error whose number isn't among `but_for`."""
        for result in self.attempt(requests):
            if result is not None and result.errno not in but_for:
                raise result

    def _batch(self, requests: Sequence[Message]) -> list[OSError | None]:
        first = self._sequence + 1
        self._sequence += len(requests)
        for sequence, request in enumerate(requests, first):
            struct.pack_into("=I", request, 8, sequence)
        self._socket.send(b"".join(requests))
        results: dict[int, OSError | None] = {}
        while len(results) < len(requests):
            for number, _, sequence, answer in self._receive():
                if number == NLMSG_ERROR and sequence >= first:
                    results[sequence] = _error(answer)
        return [results[sequence] for sequence in sorted(results)]

    def dump(self, request: Message) -> list[bytes]:
        """All answers to a request, whole messages, consistent with each other. Raises OSError."""
        for _ in range(DUMP_ATTEMPTS):
            answers = self._ask(request, NLM_F_DUMP)
            if answers is not None:
                return answers
        raise OSError(errno.EINTR, "the namespace changes too quickly to be listed")

    def get(self, request: Message) -> bytes | None:
        """The one answer to a request; None if there is no such thing. Raises OSError."""
        try:
            answers = self._ask(request, NLM_F_ACK)
        except OSError as error:
            if error.errno in (errno.ENODEV, errno.ENOENT):
                return None
            raise
        return answers[0] if answers else None

    def _ask(self, request: Message, flags: int) -> list[bytes] | None:
        """The answers to one request; None if they changed while the kernel listed them."""
        self._sequence += 1
        struct.pack_into("=HI", request, 6, NLM_F_REQUEST | flags, self._sequence)
        self._socket.send(request)
        answers: list[bytes] = []
        is_consistent = True
        while True:
            for number, got, sequence, answer in self._receive():
                if sequence != self._sequence:
                    continue
                is_consistent = is_consistent and not got & NLM_F_DUMP_INTR
                if number == NLMSG_ERROR:
                    if error := _error(answer):
                        raise error
                    return answers
                if number == NLMSG_DONE:
                    return answers if is_consistent else None
                answers.append(answer)

    def _receive(self) -> Iterator[tuple[int, int, int, bytes]]:
        """Type, flags, sequence number and the whole of each message that has come."""
        data = self._socket.recv(RECEIVE_BYTES)
        at = 0
        while at + _HEADER.size <= len(data):
            length, number, flags, sequence, _ = _HEADER.unpack_from(data, at)
            yield number, flags, sequence, data[at : at + length]
            at += (length + 3) & ~3


def _error(answer: bytes) -> OSError | None:
    """The error in an acknowledgement, with the kernel's own explanation if it gives one."""
    code = -_ERROR.unpack_from(answer, _HEADER.size)[0]
    if code == 0:
        return None
    # After the number comes the header of the request, and then attributes.
    details = dict(attributes(answer[2 * _HEADER.size + _ERROR.size :]))
    text = details.get(NLMSGERR_ATTR_MSG, b"").rstrip(b"\0").decode(errors="replace")
    return OSError(code, f"{os.strerror(code)}: {text}" if text else os.strerror(code))
