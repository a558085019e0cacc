"""Connections to the managers that don't lead, so that the next leader needn't make them.

More than a quarter of what a registration costs a leader is the connection: TLS, and reading the
worker's certificate. In a large cluster, workers have done that before the leader is lost. They ask
the others for a session now and then, which those refuse, and keep the connections.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable

from skep.errors import CallError, Code, StreamBroken
from skep.runtime.env import Channel, Env

log = logging.getLogger(__name__)

# The first attempt is within these times after a session has begun: when the leader has registered
# the others, and not at the same time as theirs.
FIRST_AFTER_S = (30.0, 90.0)
# Firewalls forget connections after four idle minutes, and managers close them after ten.
REFRESH_S = 180.0
DEADLINE_S = 5.0


class StandbyConnections:
    """See the module. `method` is that of sessions."""

    def __init__(self, env: Env, method: str) -> None:
        self._env = env
        self._method = method
        self._ready: dict[str, Channel] = {}
        self._task: asyncio.Task[None] | None = None

    def keep(self, addresses: Iterable[str]) -> None:
        """Have connections to these managers from now on, and to no others."""
        self.pause()
        self._task = self._env.spawn("session/standby", self._keep(tuple(addresses)))

    def take(self, address: str) -> Channel:
        """A channel that is the caller's to close: the one that is ready, or a new one."""
        return self._ready.pop(address, None) or self._env.transport.channel(address)

    def pause(self) -> None:
        """Make no more connections. Those that are there can still be taken."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def close(self) -> None:
        """Close all connections; idempotent."""
        self.pause()
        await self._close_others(())

    async def _keep(self, addresses: tuple[str, ...]) -> None:
        await self._close_others(addresses)
        pause_s = self._env.rng.uniform(*FIRST_AFTER_S)
        while addresses:
            await self._env.clock.sleep(pause_s)
            for address in addresses:
                await self._refresh(address)
            pause_s = REFRESH_S * self._env.rng.uniform(0.5, 1.0)

    async def _close_others(self, addresses: tuple[str, ...]) -> None:
        while other := next((each for each in self._ready if each not in addresses), None):
            await self._ready.pop(other).close()

    async def _refresh(self, address: str) -> None:
        """Only a channel that has just worked is kept: gRPC would try others again every second."""
        channel, has_answered = self.take(address), False
        try:
            await self._env.clock.within(DEADLINE_S, self._ask(channel))
        except (CallError, StreamBroken, OSError) as error:
            has_answered = isinstance(error, CallError) and error.code is Code.FAILED_PRECONDITION
            log.debug("standby to=%s ready=%s why=%s", address, has_answered, error)
        finally:
            if has_answered:
                self._ready[address] = channel
            else:
                await channel.close()

    async def _ask(self, channel: Channel) -> None:
        stream = await channel.open(self._method, deadline_s=DEADLINE_S)
        try:
            await stream.receive()
        finally:
            await stream.close()
