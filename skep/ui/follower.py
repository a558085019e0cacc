"""Watches the cluster while the web UI is open and sends updates to each viewer.

Object changes come from the watch stream. Service status, manager status, resource usage and the
status of Git repositories are not part of that stream and are polled.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import msgspec

from skep import client
from skep.client import Cluster
from skep.client.env import ClientEnv
from skep.client.reading import read_all
from skep.domain.messages.history import STEP_S, HistoryScope, Series
from skep.ui.accounts import Account
from skep.ui.core.metrics import Usage
from skep.ui.core.view_state import ViewState

log = logging.getLogger(__name__)

# Changes within this interval are batched. The first change after an idle period is sent
# immediately.
SEND_PERIOD_S = 0.1
# Managers report a service's full status only on request.
PROGRESS_PERIOD_S = 0.3
MANAGERS_PERIOD_S = 2.0
GIT_PERIOD_S = 2.0
QUIET_PERIOD_S = 5.0
RETRY_DELAY_S = 1.0
READ_DEADLINE_S = 3.0
# Above this number, one list call is cheaper than individual reads.
MAX_INDIVIDUAL_READS = 8
# Number of earlier changes to load for the event timeline.
PAST_CHANGES = 2000
# Keep watching after the last viewer leaves, so that a reload or a brief network outage does not
# require a new snapshot.
LINGER_S = 30.0
USAGE_PERIOD_S = 5.0
# A node or service without a sample in this window shows no usage.
USAGE_WINDOW_S = 3 * STEP_S
# A few seconds of updates in a busy cluster. A viewer that falls further behind gets a new
# snapshot.
MAX_QUEUED_BATCHES = 50

_encode = msgspec.json.Encoder().encode


class Viewer:
    """The update queue of one browser tab."""

    def __init__(self, encode_snapshot: Callable[[], bytes]) -> None:
        self._encode_snapshot = encode_snapshot
        self._queue: deque[bytes] = deque()
        self._needs_snapshot = True
        self._has_data = asyncio.Event()

    def notify_ready(self) -> None:
        """Signal that the initial snapshot is available."""
        self._has_data.set()

    def put(self, data: bytes) -> None:
        """Queue an encoded batch. If the queue is full, drop it and send a snapshot instead."""
        if len(self._queue) >= MAX_QUEUED_BATCHES:
            self._queue.clear()
            self._needs_snapshot = True
        if not self._needs_snapshot:
            self._queue.append(data)
        self._has_data.set()

    async def next(self) -> bytes:
        """Wait for the next batch and return it as JSON."""
        while True:
            await self._has_data.wait()
            if self._needs_snapshot:
                self._needs_snapshot = False
                return self._encode_snapshot()
            if self._queue:
                return self._queue.popleft()
            self._has_data.clear()


class Follower:
    """Watches one cluster on behalf of a group of viewers.

    All viewers receive the same data, so each must have at least the read permissions of `cluster`.
    The work is charged to `account`.
    """

    def __init__(
        self,
        cluster: Cluster,
        env: ClientEnv,
        title: str,
        account: Account | None = None,
    ) -> None:
        self._account = account or Account()
        self._cluster = cluster
        self._env = env
        self._title = title
        self._viewers: dict[Viewer, None] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._stop_task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._errors: dict[str, str] = {}
        self._all_read_at = float("-inf")
        self._is_ready = False
        self._has_objects = asyncio.Event()
        self._is_history_compacted = False
        self.state = ViewState()

    def join(self) -> Viewer:
        """Add a viewer, which first receives a snapshot. The caller must call `leave` afterward."""
        if self._stop_task is not None:
            self._stop_task.cancel()
            self._stop_task = None
        if not self._tasks:
            self._start()
        viewer = Viewer(lambda: _encode(self.state.snapshot()))
        self._viewers[viewer] = None
        if self._is_ready:
            viewer.notify_ready()
        return viewer

    def leave(self, viewer: Viewer) -> None:
        """Remove a viewer. Watching stops `LINGER_S` seconds after the last viewer leaves."""
        del self._viewers[viewer]
        if not self._viewers:
            self._stop_task = self._env.tasks.spawn("ui/end", self._stop_later())

    def cancel(self) -> None:
        """Stop watching immediately, without waiting for the background tasks to exit."""
        for task in (*self._tasks, self._stop_task):
            if task is not None:
                task.cancel()

    async def close(self) -> None:
        """Stop watching and wait for the background tasks to exit."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        for task in tasks:
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def _stop_later(self) -> None:
        await self._env.clock.sleep(LINGER_S)
        await self.close()
        self.state, self._is_ready = ViewState(), False
        self._has_objects.clear()

    def _start(self) -> None:
        loops: tuple[tuple[str, Callable[[], Coroutine[Any, Any, None]]], ...] = (
            ("changes", self._follow),
            ("progress", self._read_progress),
            ("managers", self._read_managers),
            ("usage", self._read_usage),
            ("git", self._read_git),
            ("send", self._send),
        )
        spawn = self._env.tasks.spawn
        self._tasks = [spawn(f"ui/{name}", self._run_loop(name, step)) for name, step in loops]

    async def _run_loop(self, name: str, step: Callable[[], Awaitable[None]]) -> None:
        """Run `step` repeatedly, and report its errors in the UI."""
        while True:
            try:
                await self._account.charge(step())
                self._set_error(name, "")
            except client.ClientError as error:
                self._set_error(name, str(error))
                await self._env.clock.sleep(RETRY_DELAY_S)
            except Exception:
                log.exception("page=%s failed", name)
                self._set_error(
                    name, "internal error in the web UI server; check its logs for details"
                )
                await self._env.clock.sleep(RETRY_DELAY_S)

    def _set_error(self, name: str, message: str) -> None:
        if self._errors.get(name, "") != message:
            self._errors[name] = message
            self._mark_ready()
            self.state.set_error(next((error for error in self._errors.values() if error), ""))
            self._changed.set()

    def _mark_ready(self) -> None:
        """Wake up the viewers that are waiting for the initial snapshot."""
        if not self._is_ready:
            self._is_ready = True
            for viewer in self._viewers:
                viewer.notify_ready()

    async def _follow(self) -> None:
        info = await self._cluster.info()
        self.state.set_cluster_info(name=self._title or info.cluster.name, release=info.release)
        version, rows = await read_all(self._cluster)
        self.state.reset(version, rows)
        self._has_objects.set()
        if not self._is_ready:
            # Discard pending changes, because the snapshot that viewers are about to get includes
            # them.
            self.state.flush(self._env.clock.wall())
            self._mark_ready()
        self._set_error("changes", "")
        # A manager that was restored from a snapshot may not have earlier changes.
        start_version = version if self._is_history_compacted else max(0, version - PAST_CHANGES)
        async with contextlib.aclosing(self._cluster.watch(from_version=start_version)) as events:
            async for event in events:
                if event.is_resync:
                    self._is_history_compacted = True
                    return
                self.state.apply(event)
                if self.state.has_changes:
                    self._changed.set()

    async def _read_progress(self) -> None:
        """Refresh the status of services and stacks that have changed or are converging.

        All of them are also refreshed periodically, because port errors on nodes produce no watch
        events.
        """
        clock, services, stacks = self._env.clock, self._cluster.services, self._cluster.stacks
        stale_ids = self.state.pop_stale_ids()
        if (
            len(stale_ids) > MAX_INDIVIDUAL_READS
            or clock.now() > self._all_read_at + QUIET_PERIOD_S
        ):
            overview = await stacks.overview(deadline_s=READ_DEADLINE_S)
            self.state.set_status(overview.services, overview.stacks)
            self._all_read_at = clock.now()
        else:
            for row_id in stale_ids:
                with contextlib.suppress(client.NotFound):
                    if self.state.is_stack(row_id):
                        overview = await stacks.overview(row_id, deadline_s=READ_DEADLINE_S)
                        self.state.set_status(overview.services, overview.stacks)
                    else:
                        view = await services.get(row_id, deadline_s=READ_DEADLINE_S)
                        self.state.set_status((view,))
        if self.state.has_changes:
            self._changed.set()
        await clock.sleep(PROGRESS_PERIOD_S)

    async def _read_managers(self) -> None:
        response = await self._cluster.managers.snapshot(deadline_s=READ_DEADLINE_S)
        self.state.set_managers(response)
        if self.state.has_changes:
            self._changed.set()
        if response.leader_id is None:
            raise client.Unavailable("the cluster has no leader; running tasks are not affected")
        await self._env.clock.sleep(MANAGERS_PERIOD_S)

    async def _read_usage(self) -> None:
        """Refresh the resource usage of nodes and services from the manager's time series."""
        await self._has_objects.wait()
        try:
            usage = Usage(
                nodes=await self._read_series(HistoryScope.NODES),
                services=await self._read_series(HistoryScope.SERVICES),
                ports=await self._read_series(HistoryScope.PORTS),
            )
        except client.ClientError as error:
            # The UI works without usage, and the other readers report connection problems.
            log.debug("failed to read resource usage: %s", error)
            usage = Usage()
        self.state.set_usage(usage)
        if self.state.has_changes:
            self._changed.set()
        await self._env.clock.sleep(USAGE_PERIOD_S)

    async def _read_git(self) -> None:
        await self._has_objects.wait()
        if views := await self._cluster.git.status():
            from skep.ui.core.following import build_git

            self.state.set_git([build_git(view) for view in views])
        else:
            self.state.set_git(())
        if self.state.has_changes:
            self._changed.set()
        await self._env.clock.sleep(GIT_PERIOD_S if views else QUIET_PERIOD_S)

    async def _read_series(self, kind: HistoryScope) -> tuple[Series, ...]:
        response = await self._cluster.history.get(kind, since_s=USAGE_WINDOW_S, step_s=STEP_S)
        return response.series

    async def _send(self) -> None:
        """Encode pending changes once and send them to all viewers."""
        clock = self._env.clock
        with contextlib.suppress(TimeoutError):
            # Wake up periodically, because failed tasks expire without a watch event.
            await clock.within(QUIET_PERIOD_S, self._changed.wait())
        self._changed.clear()
        batch = self.state.flush(clock.wall())
        if self._is_ready and (batch.put or batch.gone):
            data = _encode(batch)
            for viewer in self._viewers:
                viewer.put(data)
        await clock.sleep(SEND_PERIOD_S)
