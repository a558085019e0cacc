"""State machine for flow control, buffering and shutdown of one relayed connection.

It handles only state changes, and never sees data that a socket accepts immediately. At most one
chunk per direction is buffered, because reading then pauses. There is no idle timeout. Each
direction alternates between flowing and blocked (a chunk is buffered) until its EOF has been
propagated.

EOF is propagated per direction (half-close), so a client that has finished sending still gets its
response. An error on either side is propagated as a reset, because a graceful close would look like
a complete response.

Steps are small integers, and nothing is allocated while data flows, because the relay is optimized
for new connections per second.
"""

from __future__ import annotations

from typing import Final

# Size of each read. Larger chunks need fewer system calls per byte, but more memory when blocked.
CHUNK_BYTES = 256 * 1024

# The two ends of a relayed connection.
CLIENT: Final = 0
TASK: Final = 1
SIDE_NAMES = ("client", "task")

# Actions returned to the caller.
NOTHING: Final = 0
READ: Final = 1  # resume reading from the other side
END_WRITING: Final = 2  # propagate EOF
CLOSE: Final = 3  # close both sides gracefully
RESET: Final = 4  # reset both sides

_BOTH: Final = 3


class IllegalEvent(AssertionError):
    """An event is invalid in the current state, which indicates a bug."""


class Pipe:
    """The flow control state of both directions of a connection.

    Bit `1 << side` of `paused` is set while that side must not be read, because its data is blocked
    or it has reached EOF.
    """

    __slots__ = ("_ended", "_for_client", "_for_task", "_held", "is_closed", "paused")

    def __init__(self) -> None:
        self.paused = 0
        self.is_closed = False
        self._ended = 0
        self._held = 0
        self._for_client: memoryview | None = None
        self._for_task: memoryview | None = None

    def buffer_unsent(self, to: int, rest: bytes) -> None:
        """Buffer data that the socket of side `to` did not accept."""
        source = 1 << (to ^ 1)
        if not rest or self.is_closed or self.paused & source:
            raise IllegalEvent(f"{len(rest)} more bytes for {SIDE_NAMES[to]} in {self._describe()}")
        self.paused |= source
        self._set_buffer(to, memoryview(rest))

    def sent(self, to: int, count: int) -> int:
        """Record that side `to` accepted `count` buffered bytes. Returns NOTHING or READ."""
        waiting = self.waiting(to)
        if waiting is None or not 0 <= count <= len(waiting):
            raise IllegalEvent(f"{count} bytes sent to {SIDE_NAMES[to]} in {self._describe()}")
        if count < len(waiting):
            self._set_buffer(to, waiting[count:])
            return NOTHING
        self._set_buffer(to, None)
        self.paused &= ~(1 << (to ^ 1))
        return READ

    def held(self, to: int) -> None:
        """Record that data for side `to` is waiting in a splice pipe."""
        source = 1 << (to ^ 1)
        if self.is_closed or self.paused & source:
            raise IllegalEvent(f"more bytes for {SIDE_NAMES[to]} in {self._describe()}")
        self.paused |= source
        self._held |= 1 << to

    def drained(self, to: int) -> int:
        """Record that the splice pipe for side `to` is empty. Returns READ."""
        if not self.is_held(to):
            raise IllegalEvent(f"nothing is held for {SIDE_NAMES[to]} in {self._describe()}")
        self._held &= ~(1 << to)
        self.paused &= ~(1 << (to ^ 1))
        return READ

    def is_held(self, to: int) -> bool:
        """Return whether data for side `to` is waiting in a splice pipe."""
        return bool(self._held & 1 << to)

    def ended(self, source: int) -> int:
        """Record EOF from `source`. Returns END_WRITING or CLOSE."""
        # Reading pauses while data is buffered, so EOF always follows all the data.
        if self.is_closed or self.paused & 1 << source:
            raise IllegalEvent(f"end of data from {SIDE_NAMES[source]} in {self._describe()}")
        self._ended |= 1 << source
        self.paused |= 1 << source
        if self._ended == _BOTH:
            self.is_closed = True
            return CLOSE
        return END_WRITING

    def broken(self) -> int:
        """Record a socket error. Returns RESET."""
        if self.is_closed:
            raise IllegalEvent(f"socket error in {self._describe()}")
        self.is_closed = True
        self._for_client = self._for_task = None
        self._held = 0
        return RESET

    def has_ended(self, source: int) -> bool:
        """Return whether `source` has reached EOF."""
        return bool(self._ended & 1 << source)

    def waiting(self, to: int) -> memoryview | None:
        """Return the bytes buffered for side `to`, if any."""
        return self._for_task if to else self._for_client

    def buffered_bytes(self) -> int:
        """Return the number of buffered bytes."""
        return sum(len(chunk) for chunk in (self._for_client, self._for_task) if chunk is not None)

    def _set_buffer(self, to: int, rest: memoryview | None) -> None:
        if to:
            self._for_task = rest
        else:
            self._for_client = rest

    def _describe(self) -> str:
        ended = [SIDE_NAMES[side] for side in (CLIENT, TASK) if self.has_ended(side)]
        waiting = f"waiting={self.buffered_bytes()} held={self._held}"
        return f"{waiting} ended={ended} closed={self.is_closed}"

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        for side in (CLIENT, TASK):
            waiting = self.waiting(side ^ 1)
            is_stuck = waiting is not None or self.is_held(side ^ 1)
            assert not (waiting is not None and self.is_held(side ^ 1)), self._describe()
            if waiting is not None:
                assert 0 < len(waiting) <= CHUNK_BYTES, self._describe()
                assert not self.has_ended(side), self._describe()
            if not self.is_closed:
                assert bool(self.paused & 1 << side) == (is_stuck or self.has_ended(side))
        if self.is_closed:
            assert not self.buffered_bytes(), self._describe()
            assert not self._held, self._describe()
