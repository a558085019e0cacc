"""Replays old Raft frames after newer frames.

A real stream keeps its frames in order, and frames of a replaced link are dropped. Raft must not
depend on that: its receiver rules must handle frames that are stale, duplicated, or from a link
that closed long ago.
"""

from __future__ import annotations

from collections import deque
from random import Random

from skep.manager.database.raft.consensus.links import METHOD
from skep.manager.database.raft.core import codec

# A few seconds of traffic on a busy link, so elections and log truncations can occur between a
# frame and its replay.
REMEMBERED = 300
NAME = METHOD.rpartition("/")[2]


class FrameReplayer:
    """With probability `share`, follows a frame with one of the last `remembered` frames in that
    direction.
    """

    def __init__(self, rng: Random, share: float, remembered: int = REMEMBERED) -> None:
        self._rng = rng
        self.share = share
        self._remembered = remembered
        self._received: dict[tuple[str, str], deque[bytes]] = {}
        self._greeted: dict[str, codec.Hello] = {}

    def of(self, connection: str, way: tuple[str, str], frame: bytes) -> bytes | None:
        """Return an old frame to deliver after `frame`, if any. `way` is (source, target)."""
        if connection.rpartition(":")[2] != NAME:
            return None
        match codec.decode(frame):
            case codec.Hello() as hello:
                self._note_hello(way[0], hello)
                return None
            case codec.Refused() | codec.Ping():
                return None
        received = self._received.setdefault(way, deque(maxlen=self._remembered))
        received.append(frame)
        return self._rng.choice(received) if self._rng.random() < self.share else None

    def _note_hello(self, machine: str, hello: codec.Hello) -> None:
        """Forget the frames of the previous manager on this machine."""
        if self._greeted.setdefault(machine, hello) != hello:
            self._greeted[machine] = hello
            for way in self._received:
                if machine in way:
                    self._received[way].clear()
