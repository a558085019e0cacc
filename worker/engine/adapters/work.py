"""Background work of an engine: file I/O threads and asyncio tasks that outlive their callers."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.protocol import Execution

T = TypeVar("T")
E = TypeVar("E", bound=Execution)


class BackgroundWork:
    """The thread pool and background tasks of one engine. Use it from a single event loop."""

    def __init__(self, env: Env, name: str, threads: int) -> None:
        self._env = env
        self._tasks: set[asyncio.Task[Any]] = set()
        self._executor = concurrent.futures.ThreadPoolExecutor(threads, name)

    async def in_thread(self, work: Callable[..., T], *args: Any) -> T:
        """Run a blocking function in a thread."""
        return await asyncio.get_running_loop().run_in_executor(self._executor, work, *args)

    def spawn(self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine as a tracked background task."""
        task = self._env.spawn(name, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def wait_for(self, name: str) -> None:
        """Wait for all background tasks with the given name to finish."""
        if tasks := [task for task in self._tasks if task.get_name() == name]:
            await asyncio.wait(tasks)

    async def run_shielded(self, name: str, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine to completion, even if the caller is canceled."""
        return await asyncio.shield(self.spawn(name, work))

    async def start_execution(self, name: str, work: Coroutine[Any, Any, E]) -> E:
        """Start an exec session, and close it if the caller is canceled during startup."""
        starting = self.spawn(name, work)
        try:
            return await asyncio.shield(starting)
        except asyncio.CancelledError:
            self.spawn(f"{name}/abandoned", _close(starting))
            raise

    async def run_all(self, name: str, coroutines: list[Coroutine[Any, Any, None]]) -> None:
        """Run the coroutines concurrently and wait for all of them."""
        tasks = [self.spawn(name, work) for work in coroutines]
        if tasks:
            await asyncio.wait(tasks)

    async def close(self, deadline_s: float) -> None:
        """Wait up to `deadline_s` for background tasks, then shut down the thread pool."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=deadline_s)
        self._executor.shutdown(wait=False)


def in_daemon_thread(work: Callable[[], T]) -> asyncio.Future[T]:
    """Run `work` in a daemon thread, which cannot block the agent's exit."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def finish(complete: Callable[[], None]) -> None:
        if not future.done():
            complete()

    def run() -> None:
        try:
            complete = partial(future.set_result, work())
        except (OSError, Rejected, Retryable) as error:
            complete = partial(future.set_exception, error)
        with contextlib.suppress(RuntimeError):  # The event loop has been closed.
            loop.call_soon_threadsafe(finish, complete)

    threading.Thread(target=run, name="disk-access", daemon=True).start()
    return future


async def _close(starting: asyncio.Task[E]) -> None:
    with contextlib.suppress(Rejected, OSError):
        await (await starting).close()
