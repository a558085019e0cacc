"""Yields to the event loop during long reads.

A leader that blocks for half a second loses leadership.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

from skep.runtime.env import Env

T = TypeVar("T")

MAX_BUSY_S = 0.02


def with_pauses(env: Env, items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over `items`, yielding to the event loop after every `MAX_BUSY_S` of work.

    The time includes both producing and consuming items. The store can change during a pause, so
    `items` must not iterate over one of its tables.
    """
    return _PausingIterator(env, items)


class _PausingIterator(AsyncIterator[T]):
    """The iterator returned by `with_pauses`.

    It is not an async generator, because the event loop would start a task to close an abandoned
    generator.
    """

    def __init__(self, env: Env, items: Iterable[T]) -> None:
        self._env = env
        self._items = iter(items)
        self._started_at = env.now()

    async def __anext__(self) -> T:
        if self._env.now() - self._started_at > MAX_BUSY_S:
            await self._env.clock.sleep(0.0)
            self._started_at = self._env.now()
        try:
            return next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None
