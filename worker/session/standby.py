"""Standby connections to followers, which speed up registration after a leader election.

Connection setup (TLS and parsing the worker's certificate) is more than a quarter of a
registration's cost to the leader. In a large cluster, workers therefore connect in advance. They
periodically request a session from each follower, which rejects it, and keep the connection open.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable

from skep.errors import CallError, Code, StreamBroken
from skep.runtime.env import Channel, Env

log = logging.getLogger(__name__)

# Range of the random delay before a session's first attempt. It lets the leader register the other
# workers first, and spreads out their attempts.
INITIAL_DELAY_RANGE_S = (30.0, 90.0)
# Firewalls drop connections after four idle minutes, and managers close them after ten.
REFRESH_S = 180.0
DEADLINE_S = 5.0


class StandbyConnections:
    """Pool of standby connections to managers. `method` is the session RPC method."""

    def __init__(self, env: Env, method: str) -> None:
        self._env = env
        self._method = method
        self._ready: dict[str, Channel] = {}
        self._task: asyncio.Task[None] | None = None

    def maintain(self, addresses: Iterable[str]) -> None:
        """Set the managers to maintain standby connections to."""
        self.pause()
        self._task = self._env.spawn("session/standby", self._maintain(tuple(addresses)))

    def take(self, address: str) -> Channel:
        """Return the standby channel to `address`, or a new channel. The caller must close it."""
        return self._ready.pop(address, None) or self._env.transport.channel(address)

    def pause(self) -> None:
        """Stop opening new connections. Existing connections remain available to `take`."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def close(self) -> None:
        """Close all connections. Safe to call more than once."""
        self.pause()
        await self._close_others(())

    async def _maintain(self, addresses: tuple[str, ...]) -> None:
        await self._close_others(addresses)
        delay_s = self._env.rng.uniform(*INITIAL_DELAY_RANGE_S)
        while addresses:
            await self._env.clock.sleep(delay_s)
            for address in addresses:
                await self._refresh(address)
            delay_s = REFRESH_S * self._env.rng.uniform(0.5, 1.0)

    async def _close_others(self, addresses: tuple[str, ...]) -> None:
        while stale := next((address for address in self._ready if address not in addresses), None):
            await self._ready.pop(stale).close()

    async def _refresh(self, address: str) -> None:
        """Probe a channel and close it if it is broken.

        Otherwise gRPC would try to reconnect every second.
        """
        channel, is_ready = self.take(address), False
        try:
            await self._env.clock.within(DEADLINE_S, self._probe(channel))
        except (CallError, StreamBroken, OSError) as error:
            is_ready = isinstance(error, CallError) and error.code is Code.FAILED_PRECONDITION
            log.debug("standby to=%s ready=%s why=%s", address, is_ready, error)
        finally:
            if is_ready:
                self._ready[address] = channel
            else:
                await channel.close()

    async def _probe(self, channel: Channel) -> None:
        stream = await channel.open(self._method, deadline_s=DEADLINE_S)
        try:
            await stream.receive()
        finally:
            await stream.close()
