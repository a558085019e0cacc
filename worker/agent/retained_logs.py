"""Applies the leader's limits to a node's retained logs, and deletes those of removed owners.

Logs are deleted only when the leader of the current session names their owner as removed. Every
session starts with a query for all owners, so a node that was down catches up. The response also
has the limits, and none apply before it, because the defaults might delete too much.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection

from skep.domain.logs import LogRetention
from skep.domain.messages.session import LOG_OWNERS_LIMIT, LogDirective, LogOwnerQuery
from skep.runtime.env import Env
from skep.worker.logs.protocol import LogStore

log = logging.getLogger(__name__)

# How often expired logs are deleted, and failed deletions are retried.
ENFORCE_PERIOD_S = 60.0
# A leader responds within a round trip. Without one, the log is copied and may be deleted later.
QUERY_DEADLINE_S = 2.0
# Hundreds of tasks may be removed at once, and their queries must fit in the session's inbox.
QUERY_WINDOW_S = 0.01
# Disk usage is measured again after each step.
RECLAIM_STEP_BYTES = 16 * 1024**2


class RetainedLogs:
    """A node's log store. `query` sends a query to the leader, if there is a session.

    Attributes:
        cancel_copies: Stops whatever could still write the logs of these owners.
    """

    def __init__(self, env: Env, store: LogStore, query: Callable[[LogOwnerQuery], None]) -> None:
        self._env = env
        self._query = query
        self.store = store
        self._retention: LogRetention | None = None
        self._responses: dict[str, asyncio.Event] = {}
        """The owners that have been queried in this session, and are not known to be removed."""
        self._removed: set[str] = set()
        """The removed owners. Those whose logs are gone are forgotten periodically."""
        self._undeleted: set[str] = set()
        self._unsent: dict[str, None] = {}
        self._changed = asyncio.Event()
        self._worker: asyncio.Task[None] | None = None
        self.cancel_copies: Callable[[Collection[str]], Awaitable[None]] | None = None

    @property
    def data_paths(self) -> tuple[str, ...]:
        """The directory that contains the store."""
        return (self._env.disk.directory,)

    def start(self) -> None:
        """Start enforcing the leader's directives."""
        self._worker = self._env.spawn("logs/retention", self._run())

    def stop(self) -> None:
        """Stop enforcing the limits."""
        if self._worker is not None:
            self._worker.cancel()

    def open_session(self) -> None:
        """Query all owners again, because a subscription ends with its session."""
        self._responses = {
            owner_id: asyncio.Event() if response.is_set() else response
            for owner_id, response in self._responses.items()
        }
        self._queue_query(self._responses)

    def apply_directive(self, directive: LogDirective) -> None:
        """Apply a directive from the leader of the current session."""
        if directive.removed or directive.retention != self._retention:
            self._changed.set()
        self._retention = directive.retention
        self._removed.update(directive.removed)
        self._undeleted.update(directive.removed)
        for owner_id in sorted(self._responses.keys() & directive.existing):
            self._responses[owner_id].set()
        for owner_id in directive.removed:
            if (response := self._responses.pop(owner_id, None)) is not None:
                response.set()

    def is_removed(self, owner_id: str) -> bool:
        """Return whether the leader has recently reported an owner's removal."""
        return owner_id in self._removed

    async def wait_for_leader(self, owner_id: str) -> None:
        """Wait briefly until the leader has reported on a watched owner."""
        if (response := self._responses.get(owner_id)) is not None:
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(QUERY_DEADLINE_S, response.wait())

    def watch(self, owner_ids: Collection[str]) -> None:
        """Subscribe to the removal of these owners."""
        new = [id_ for id_ in owner_ids if id_ not in self._responses and id_ not in self._removed]
        self._responses.update((owner_id, asyncio.Event()) for owner_id in new)
        self._queue_query(new)

    async def reclaim(self) -> AsyncGenerator[None]:
        """Delete logs to relieve disk pressure, yielding after each step."""
        while await self.store.reclaim(RECLAIM_STEP_BYTES):
            yield

    def _queue_query(self, owner_ids: Collection[str]) -> None:
        if owner_ids and not self._unsent:
            self._env.clock.call_at(self._env.now() + QUERY_WINDOW_S, self._send_queries)
        self._unsent.update(dict.fromkeys(owner_ids))

    def _send_queries(self) -> None:
        owner_ids, self._unsent = tuple(self._unsent), {}
        for start in range(0, len(owner_ids), LOG_OWNERS_LIMIT):
            self._query(LogOwnerQuery(owner_ids=owner_ids[start : start + LOG_OWNERS_LIMIT]))

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            try:
                await self._enforce()
            except OSError as error:
                log.warning("retained_logs=unenforced why=%s", error)
            else:
                if self._retention is None:
                    await self._changed.wait()
                    continue
            try:
                period_s = self._env.until_tick(ENFORCE_PERIOD_S)
                await self._env.clock.within(period_s, self._changed.wait())
            except TimeoutError:
                self._removed &= self._undeleted

    async def _enforce(self) -> None:
        if removed := frozenset(self._undeleted):
            if self.cancel_copies is not None:
                await self.cancel_copies(removed)
            await self.store.remove_owners(removed)
            self._undeleted -= removed
        if self._retention is not None:
            await self.store.enforce(self._retention)
        self.watch(sorted(await self.store.list_owners()))
