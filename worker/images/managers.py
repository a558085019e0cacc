"""Client for RPCs that any manager can serve."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from skep.api import codec
from skep.domain.base import Struct
from skep.errors import CallError, Code
from skep.runtime.env import Channel, Env

CALL_DEADLINE_S = 5.0
# With these codes the request itself is valid, and may succeed on another manager or later.
_RETRYABLE_CODES = frozenset((Code.UNAVAILABLE, Code.UNKNOWN, Code.DEADLINE_EXCEEDED))

A = TypeVar("A", bound=Struct)


class ManagerClient:
    """Client that fails over between managers, preferring the last one that responded.

    `addresses` returns the managers' addresses.
    """

    def __init__(self, env: Env, addresses: Callable[[], tuple[str, ...]]) -> None:
        self._env = env
        self._addresses = addresses
        self._channel: Channel | None = None
        self._address = ""

    async def call(self, method: str, request: Struct, response_type: type[A]) -> A:
        """Call a method such as "Images/LocateImage" and return its response.

        Raises CallError on failure.
        """
        last_error = CallError(Code.UNAVAILABLE, "no known managers")
        for address in dict.fromkeys((self._address, *self._addresses())):
            if not address:
                continue
            if self._channel is None or address != self._address:
                await self.close()
                self._channel, self._address = self._env.transport.channel(address), address
            try:
                data = await self._channel.call(
                    f"skep.v1.{method}", codec.encode(request), deadline_s=CALL_DEADLINE_S
                )
                return codec.decode(response_type, data)
            except CallError as error:
                if error.code not in _RETRYABLE_CODES:
                    raise
                last_error = error
        raise last_error

    async def close(self) -> None:
        """Close the connection."""
        if self._channel is not None:
            channel, self._channel = self._channel, None
            await channel.close()
