"""A netlink socket that batches many requests into one system call.

pyroute2's socket runs its own event loop, sends one request at a time, and takes 0.3 ms to build
each request. The kernel executes a whole batch before the system call returns, even if this process
is killed, so an interface that is created and tagged in one batch never exists without its tag.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
from collections.abc import Iterator, Sequence

# The acknowledgments for one batch must fit in the receive buffer.
BATCH = 64
RECEIVE_BUFFER_BYTES = 1 << 20
RECEIVE_BYTES = 1 << 17
# The kernel responds before the send call returns, so this timeout is not normally reached.
RESPONSE_TIMEOUT_S = 10.0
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
"""An encoded request, with the sequence number still to be filled in."""


def message(number: int, flags: int, fields: bytes, attributes: bytes = b"") -> Message:
    """Build a request of the given type from its fixed header fields and attributes."""
    length = _HEADER.size + len(fields) + len(attributes)
    header = _HEADER.pack(length, number, flags | NLM_F_REQUEST | NLM_F_ACK, 0, 0)
    return bytearray(b"".join((header, fields, attributes)))


def attribute(number: int, value: bytes) -> bytes:
    """Encode one netlink attribute."""
    padding = b"\0" * (-len(value) % 4)
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), number) + value + padding


def attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute in `data`."""
    at = 0
    while at + _ATTRIBUTE.size <= len(data):
        length, number = _ATTRIBUTE.unpack_from(data, at)
        if length < _ATTRIBUTE.size:
            break
        yield number & _NUMBER_MASK, data[at + _ATTRIBUTE.size : at + length]
        at += (length + 3) & ~3


class Netlink:
    """A netlink socket in the network namespace of the thread that created it.

    The socket keeps that namespace alive until it is closed. It is not thread-safe. `family`
    selects the kernel subsystem.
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
            self._socket.settimeout(RESPONSE_TIMEOUT_S)
            self._socket.bind((0, 0))
        except OSError:
            self._socket.close()
            raise

    def __enter__(self) -> Netlink:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket and release its namespace. Idempotent."""
        self._socket.close()

    def cookie(self) -> int:
        """Return the namespace's cookie, a unique ID that the kernel never reuses."""
        raw = self._socket.getsockopt(socket.SOL_SOCKET, SO_NETNS_COOKIE, 8)
        return int.from_bytes(raw, sys.byteorder)

    def try_execute(self, requests: Sequence[Message]) -> list[OSError | None]:
        """Execute all requests in order, continuing on failure, and return the error for each.

        Raises:
            OSError: The socket itself failed.
        """
        results: list[OSError | None] = []
        for start in range(0, len(requests), BATCH):
            results.extend(self._batch(requests[start : start + BATCH]))
        return results

    def execute(self, requests: Sequence[Message], *, ignore: Sequence[int] = ()) -> None:
        """Execute all requests, then raise the first error with an errno not in `ignore`."""
        for result in self.try_execute(requests):
            if result is not None and result.errno not in ignore:
                raise result

    def _batch(self, requests: Sequence[Message]) -> list[OSError | None]:
        first = self._sequence + 1
        self._sequence += len(requests)
        for sequence, request in enumerate(requests, first):
            struct.pack_into("=I", request, 8, sequence)
        self._socket.send(b"".join(requests))
        results: dict[int, OSError | None] = {}
        while len(results) < len(requests):
            for number, _, sequence, response in self._receive():
                if number == NLMSG_ERROR and sequence >= first:
                    results[sequence] = _error(response)
        return [results[sequence] for sequence in sorted(results)]

    def dump(self, request: Message) -> list[bytes]:
        """Return a consistent dump of all messages for a request.

        Raises:
            OSError: The request failed, or concurrent changes interrupted every attempt.
        """
        for _ in range(DUMP_ATTEMPTS):
            responses = self._request(request, NLM_F_DUMP)
            if responses is not None:
                return responses
        raise OSError(errno.EINTR, "netlink dump was repeatedly interrupted by concurrent changes")

    def get(self, request: Message) -> bytes | None:
        """Return the response to a request, or None if the object does not exist.

        Raises:
            OSError: The request failed for another reason.
        """
        try:
            responses = self._request(request, NLM_F_ACK)
        except OSError as error:
            if error.errno in (errno.ENODEV, errno.ENOENT):
                return None
            raise
        return responses[0] if responses else None

    def _request(self, request: Message, flags: int) -> list[bytes] | None:
        """Return the responses to one request, or None if a change interrupted the dump."""
        self._sequence += 1
        struct.pack_into("=HI", request, 6, NLM_F_REQUEST | flags, self._sequence)
        self._socket.send(request)
        responses: list[bytes] = []
        is_consistent = True
        while True:
            for number, response_flags, sequence, response in self._receive():
                if sequence != self._sequence:
                    continue
                is_consistent = is_consistent and not response_flags & NLM_F_DUMP_INTR
                if number == NLMSG_ERROR:
                    if error := _error(response):
                        raise error
                    return responses
                if number == NLMSG_DONE:
                    return responses if is_consistent else None
                responses.append(response)

    def _receive(self) -> Iterator[tuple[int, int, int, bytes]]:
        """Yield the type, flags, sequence number and raw bytes of each received message."""
        data = self._socket.recv(RECEIVE_BYTES)
        at = 0
        while at + _HEADER.size <= len(data):
            length, number, flags, sequence, _ = _HEADER.unpack_from(data, at)
            yield number, flags, sequence, data[at : at + length]
            at += (length + 3) & ~3


def _error(response: bytes) -> OSError | None:
    """Return the error in an acknowledgment, including the kernel's extended message if any."""
    code = -_ERROR.unpack_from(response, _HEADER.size)[0]
    if code == 0:
        return None
    # The error code is followed by the request's header and then the attributes.
    details = dict(attributes(response[2 * _HEADER.size + _ERROR.size :]))
    text = details.get(NLMSGERR_ATTR_MSG, b"").rstrip(b"\0").decode(errors="replace")
    return OSError(code, f"{os.strerror(code)}: {text}" if text else os.strerror(code))
