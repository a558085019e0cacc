"""Limits the agent time that one account's tasks take (see `skep.domain.node_limits`).

Work beyond a limit waits, behind the earlier work of the same account only. A check's timeout
starts after its wait, so a busy account's tasks are checked less often, but do not fail.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from skep.domain import node_limits
from skep.domain.fairness import Pacer, account_of
from skep.domain.principal import Principal
from skep.domain.spec.service import HealthCheck
from skep.runtime.env import Env, Stream

# Pausing after every short read would cost more than the reads.
_MIN_PAUSE_S = 0.05

_output_meter: ContextVar[Callable[[int], float] | None] = ContextVar("output_meter", default=None)


class AgentTime:
    """The rate limits of one agent."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._commands = Pacer(node_limits.COMMANDS_PER_S)
        self._starts = Pacer(node_limits.STARTS_PER_S)
        self._output = Pacer(node_limits.OUTPUT_BYTES_PER_S)

    async def wait_to_check(self, principal: Principal, check: HealthCheck | None) -> None:
        """Wait until a principal may run a check or, if `check` is None, another command."""
        cost = node_limits.BUILTIN_PROBE_COST if check is not None and check.is_builtin else 1
        await self._wait(self._commands, principal, cost)

    async def wait_to_start(self, principal: Principal) -> None:
        """Wait until a principal's next task may be prepared."""
        await self._wait(self._starts, principal, 1)

    def meter_output(self, principal: Principal) -> None:
        """Make `charge_output` charge a principal, in this asyncio task and its children."""
        account = account_of(principal)
        _output_meter.set(lambda size: self._output.reserve(account, self._env.now(), size))

    async def _wait(self, pacer: Pacer, principal: Principal, cost: float) -> None:
        if wait_s := pacer.reserve(account_of(principal), self._env.now(), cost):
            await self._env.clock.sleep(wait_s)


class PacedStream:
    """A `Stream` that charges a principal for the bytes in both directions, and waits if needed."""

    def __init__(self, env: Env, stream: Stream, pacer: Pacer, principal: Principal) -> None:
        self._env = env
        self._stream = stream
        self._pacer = pacer
        self._account = account_of(principal)
        self.peer, self.certificate = stream.peer, stream.certificate

    async def send(self, frame: bytes) -> None:
        """Send a frame once the account's rate allows it."""
        await self._charge(frame)
        await self._stream.send(frame)

    async def receive(self) -> bytes | None:
        """Return the next frame once the account's rate allows it."""
        if (frame := await self._stream.receive()) is not None:
            await self._charge(frame)
        return frame

    async def close(self) -> None:
        """Close the stream."""
        await self._stream.close()

    async def _charge(self, frame: bytes) -> None:
        size_bytes = max(len(frame), node_limits.MIN_READ_BYTES)
        wait_s = self._pacer.reserve(self._account, self._env.now(), size_bytes)
        if wait_s >= _MIN_PAUSE_S:
            await self._env.clock.sleep(wait_s)


def charge_output(size_bytes: int) -> float:
    """Charge for a read of a check's or hook's output, and return the seconds to pause reading."""
    meter = _output_meter.get()
    wait_s = 0.0 if meter is None else meter(max(size_bytes, node_limits.MIN_READ_BYTES))
    return wait_s if wait_s >= _MIN_PAUSE_S else 0.0
