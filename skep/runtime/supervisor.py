"""One-for-one supervision of actors, with exponential backoff.

A failed actor is replaced by a new one with the same mailbox. After more than `RESTART_LIMIT`
failures within `RESTART_WINDOW_S`, the supervisor escalates the last error instead, which makes a
leader step down.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from skep.runtime.actor import Actor, Mailbox
from skep.runtime.backoff import backoff_delay
from skep.runtime.env import Env, Monotonic

log = logging.getLogger(__name__)

RESTART_LIMIT = 5
RESTART_WINDOW_S = 60.0
INITIAL_BACKOFF_S = 0.05
# Long enough for another component to recover; five restarts still fit in the window.
MAX_BACKOFF_S = 5.0
# An actor that takes longer than this to stop after cancellation has a bug, which is logged.
STOP_DEADLINE_S = 5.0


@dataclass(frozen=True)
class Child:
    """A supervised actor's name, mailbox and factory."""

    name: str
    mailbox: Mailbox[Any]
    make: Callable[[], Actor[Any]]
    start_after: Callable[[], Awaitable[None]] | None = None
    """If set, the actor is created only after this function has returned."""


class Supervisor:
    """Keeps `children` running. They start in the given order and stop in reverse."""

    def __init__(
        self,
        env: Env,
        name: str,
        children: tuple[Child, ...],
        on_escalate: Callable[[BaseException], None],
    ) -> None:
        assert len({child.name for child in children}) == len(children)
        self._env = env
        self._name = name
        self._children = children
        self._on_escalate = on_escalate
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._is_stopping = False
        self.restarts: dict[str, int] = {child.name: 0 for child in children}

    @property
    def mailboxes(self) -> tuple[Mailbox[Any], ...]:
        """The mailboxes of all children, for metrics."""
        return tuple(child.mailbox for child in self._children)

    def start(self) -> None:
        """Start every child."""
        assert not self._tasks, f"{self._name} was started twice"
        for child in self._children:
            self._tasks[child.name] = self._env.spawn(
                f"{self._name}/{child.name}", self._supervise(child)
            )

    async def stop(self) -> None:
        """Stop the children one at a time, in reverse order. This is idempotent."""
        self._is_stopping = True
        for name in reversed(tuple(self._tasks)):
            task = self._tasks.pop(name)
            task.cancel()
            _, pending = await asyncio.wait((task,), timeout=STOP_DEADLINE_S)
            if pending:
                log.error("supervisor=%s child=%s did not stop in time", self._name, name)

    async def _supervise(self, child: Child) -> None:
        if child.start_after is not None:
            await child.start_after()
        failures: list[Monotonic] = []
        while not self._is_stopping:
            try:
                await child.make().run()
                return
            except asyncio.CancelledError as error:
                # Unless this task was canceled, the actor awaited a canceled future, which is a
                # failure.
                if self._is_stopping or _is_cancelled():
                    raise
                failure: BaseException = error
            except Exception as error:
                if self._is_stopping:
                    log.exception("actor=%s/%s failed to stop", self._name, child.name)
                    return
                failure = error
            now = self._env.now()
            failures = [
                failed_at for failed_at in failures if now - failed_at < RESTART_WINDOW_S
            ] + [now]
            log.error(
                "actor=%s/%s failed failures=%d",
                self._name,
                child.name,
                len(failures),
                exc_info=failure,
            )
            if len(failures) > RESTART_LIMIT:
                # The callback stops this task too, so it must not be awaited here.
                self._on_escalate(failure)
                return
            self.restarts[child.name] += 1
            backoff_s = backoff_delay(len(failures) - 1, INITIAL_BACKOFF_S, MAX_BACKOFF_S)
            await self._env.clock.sleep(backoff_s)


def _is_cancelled() -> bool:
    """Return whether the current task is being canceled."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
