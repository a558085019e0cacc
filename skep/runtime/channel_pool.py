"""Reuses connections for streams that are opened at a high rate.

A connection per stream costs a TLS handshake, occupies an ephemeral port for a minute after it is
closed, and is only released by gRPC when the garbage collector runs.

A channel carries one stream at a time. gRPC sizes the receive window of every stream by the traffic
of the whole connection, so stalled streams that shared one made the receiver buffer 50 MB for each.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from skep.runtime.env import Channel, Env, Stream

# Long enough to span the gaps in a burst. Idle connections are not probed, so one that is kept for
# longer is more likely to be dead.
IDLE_LIMIT_S = 5.0


class ChannelPool:
    """Keeps each channel for `IDLE_LIMIT_S` after its stream has ended."""

    def __init__(self, env: Env) -> None:
        self._env = env
        # For each address, the idle channels and the tasks that will close them, oldest first.
        self._idle: dict[str, dict[Channel, asyncio.Task[None]]] = {}

    @asynccontextmanager
    async def open_stream(
        self, address: str, method: str, deadline_s: float
    ) -> AsyncIterator[Stream]:
        """Open a stream for the duration of the context. Raises CallError on failure."""
        idle = self._idle.setdefault(address, {})
        if idle:
            channel, closer = idle.popitem()
            closer.cancel()
        else:
            channel = self._env.transport.channel(address)
        try:
            stream = await channel.open(method, deadline_s=deadline_s)
        except BaseException:
            await channel.close()
            raise
        try:
            yield stream
        finally:
            await stream.close()
            idle[channel] = self._env.spawn("channel/close", self._close_later(address, channel))

    async def close(self) -> None:
        """Close the idle channels."""
        for idle in tuple(self._idle.values()):
            while idle:
                channel, closer = idle.popitem()
                closer.cancel()
                await channel.close()

    async def _close_later(self, address: str, channel: Channel) -> None:
        await self._env.clock.sleep(IDLE_LIMIT_S)
        del self._idle[address][channel]
        await channel.close()
