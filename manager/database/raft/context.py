"""The context shared by the components of one Raft node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from skep.manager.database.raft.core.members import Members
from skep.manager.database.raft.core.model import Settings, Stats
from skep.runtime.env import Env

Work = Callable[[], Coroutine[Any, Any, None]]


class Tasks:
    """The asyncio tasks of one node. `on_error` is called with any exception that they raise."""

    def __init__(self, env: Env, on_error: Callable[[BaseException], None]) -> None:
        self._env = env
        self._on_error = on_error
        self._running: set[asyncio.Task[None]] = set()

    def spawn(self, name: str, work: Work) -> asyncio.Task[None]:
        """Start `work` as a task.

        `work` is called inside the task, so that a task canceled before it first runs does not
        leave a coroutine that was never awaited.
        """
        task = self._env.spawn(name, self._supervise(work))
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    def cancel_all(self) -> None:
        """Cancel all tasks except the current one."""
        for task in list(self._running):
            if task is not asyncio.current_task():
                task.cancel()

    async def _supervise(self, work: Work) -> None:
        try:
            await work()
        except Exception as error:
            self._on_error(error)


@dataclass(frozen=True, slots=True)
class Context:
    """The identity of a Raft node and the dependencies that its components share.

    `initial_members` applies until the journal records a different membership.
    """

    env: Env
    cluster: str
    me: int
    initial_members: Members
    settings: Settings
    stats: Stats
    tasks: Tasks
