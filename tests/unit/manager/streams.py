"""A fake stream with the test at the other end."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from skep.api import codec
from skep.domain.base import Struct
from skep.errors import StreamBroken

S = TypeVar("S", bound=Struct)


class FakeStream:
    """A fake `skep.runtime.env.Stream`.

    If `is_stuck` is set, sends block forever. If `delay_s` is set, each send takes that long.
    """

    def __init__(self) -> None:
        self.sent: list[bytes] = []
        self.is_stuck = False
        self.delay_s = 0.0
        self.is_closed = False
        self._inbox: asyncio.Queue[bytes | StreamBroken | None] = asyncio.Queue()

    @property
    def certificate(self) -> bytes:
        return b""

    @property
    def peer(self) -> str:
        return "the test"

    async def send(self, frame: bytes) -> None:
        if self.is_closed:
            raise StreamBroken("closed")
        if self.is_stuck:
            await asyncio.Event().wait()
        if self.delay_s:
            await asyncio.sleep(self.delay_s)
        self.sent.append(frame)

    def send_now(self, frame: bytes) -> bool:
        """Send a frame without blocking, like `database.raft.consensus.links.LinkStream`."""
        if not self.is_stuck:
            self.sent.append(frame)
        return not self.is_stuck

    async def receive(self) -> bytes | None:
        frame = await self._inbox.get()
        if isinstance(frame, StreamBroken):
            raise frame
        return frame

    async def close(self) -> None:
        self.is_closed = True
        self._inbox.put_nowait(None)

    def deliver(self, message: Struct) -> None:
        """Deliver a message from the other end."""
        self.deliver_bytes(codec.encode(message))

    def deliver_bytes(self, frame: bytes) -> None:
        """Deliver an encoded message from the other end."""
        self._inbox.put_nowait(frame)

    def hang_up(self, *, is_broken: bool = False) -> None:
        """Close the stream from the other end."""
        self._inbox.put_nowait(StreamBroken("cut") if is_broken else None)

    def messages(self, kind: type[S]) -> list[S]:
        """Return all messages that were sent to the other end."""
        return [codec.decode(kind, frame) for frame in self.sent]
