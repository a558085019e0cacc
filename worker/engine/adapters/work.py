"""An engine's background work: threads for files, and asyncio tasks that outlive their callers."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from skep.errors import Rejected
from skep.runtime.env import Env
from skep.worker.engine.protocol import Execution

T = TypeVar("T")
E = TypeVar("E", bound=Execution)


class Work:
    """The background work of one engine. Must be used on one loop."""

    def __init__(self, env: Env, name: str, threads: int) -> None:
        self._env = env
        self._tasks: set[asyncio.Task[Any]] = set()
        self._executor = concurrent.futures.ThreadPoolExecutor(threads, name)

    async def in_thread(self, work: Callable[..., T], *args: Any) -> T:
        """Run a blocking function in a thread."""
        return await asyncio.get_running_loop().run_in_executor(self._executor, work, *args)

    def keep(self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run it in the background."""
        started = self._env.spawn(name, work)
        self._tasks.add(started)
        started.add_done_callback(self._tasks.discard)
        return started

    async def ended(self, name: str) -> None:
        """Wait until nothing of this name runs in the background."""
        if found := [task for task in self._tasks if task.get_name() == name]:
            await asyncio.wait(found)

    async def whole(self, name: str, work: Coroutine[Any, Any, T]) -> T:
        """Run it to its end, even if the caller is cancelled."""
        return await asyncio.shield(self.keep(name, work))

    async def begin(self, name: str, work: Coroutine[Any, Any, E]) -> E:
        """Start a program. If the caller is cancelled meanwhile, the program is ended."""
        beginning = self.keep(name, work)
        try:
            return await asyncio.shield(beginning)
        except asyncio.CancelledError:
            self.keep(f"{name}/abandoned", _close(beginning))
            raise

    async def all(self, name: str, works: list[Coroutine[Any, Any, None]]) -> None:
        """Run all of these concurrently."""
        kept = [self.keep(name, work) for work in works]
        if kept:
            await asyncio.wait(kept)

    async def close(self, deadline_s: float) -> None:
        """Wait until the work has ended, within this time."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=deadline_s)
        self._executor.shutdown(wait=False)


async def _close(beginning: asyncio.Task[E]) -> None:
    with contextlib.suppress(Rejected, OSError):
        await (await beginning).close()
