"""Lets other work run during long reads. A leader that is busy for half a second loses its lead."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

from skep.runtime.env import Env

T = TypeVar("T")

LONGEST_BUSY_S = 0.02


def with_pauses(env: Env, items: Iterable[T]) -> AsyncIterator[T]:
    """Yield items, and pause whenever producing and consuming them has taken `LONGEST_BUSY_S`.

    The store can change during a pause, so `items` must not iterate over one of its tables.
    """
    return _Pausing(env, items)


class _Pausing(AsyncIterator[T]):
    """Not a generator: the loop would start a task to close one that its caller abandons."""

    def __init__(self, env: Env, items: Iterable[T]) -> None:
        self._env = env
        self._items = iter(items)
        self._began = env.now()

    async def __anext__(self) -> T:
        if self._env.now() - self._began > LONGEST_BUSY_S:
            await self._env.clock.sleep(0.0)
            self._began = self._env.now()
        try:
            return next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None
