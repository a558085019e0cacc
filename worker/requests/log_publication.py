"""The log stream for one request: the existing lines in chronological order, then new lines.

A retained log is opened only when the merge reaches its first line, so the number of logs does not
determine the memory that a request needs.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from skep.api import codec
from skep.domain.base import replace
from skep.domain.logs import LogFilter, LogOrigin, LogScope
from skep.domain.messages.logs import (
    REPORTED_LOSSES_LIMIT,
    SEARCH_TIME_LIMIT_S,
    SKIPPED,
    LogNoticeKind,
    LogReport,
    MissingLogs,
    RetainedLogsRequest,
)
from skep.domain.messages.session import LogMessage, LogPage, LogStreamRequest
from skep.errors import CallError, Fatal, Rejected, Retryable, StreamBroken
from skep.runtime.env import Env, Stream
from skep.worker.engine.protocol import Engine
from skep.worker.logs.protocol import LogLoss, LogStore, RetainedLog
from skep.worker.requests.log_source import LogAccess, LogSource

T = TypeVar("T")

KEEPALIVE_S = 1.0
# Beyond this many pages of removed tasks, a page is dropped and read again when its turn comes.
HELD_PAGES_LIMIT = 64
_READ_ERRORS = (Rejected, Retryable, Fatal, OSError)


class LogSelector:
    """Applies a request's scopes and time range."""

    def __init__(self, request: RetainedLogsRequest, lines: LogFilter) -> None:
        self._request = request
        self._lines = lines
        self.positions = dict(request.positions)
        self._found: set[int] = set()
        self._shown_services: set[str] = set()
        # A node can have thousands of logs, and a stack's revision has a scope for each service.
        self._scopes: dict[str, list[tuple[int, LogScope]]] = {}
        for index, scope in enumerate(request.scopes):
            self._scopes.setdefault(scope.service_name, []).append((index, scope))
        self.owner_ids = frozenset(id_ for scope in request.scopes for id_ in scope.owner_ids)

    def select(self, logs: Sequence[RetainedLog]) -> list[RetainedLog]:
        """Return the logs to send."""
        selected: list[RetainedLog] = []
        latest: dict[str, RetainedLog] = {}
        for log in sorted(logs, key=lambda log: log.last_line_at_ns):
            origin = log.origin
            indexes = [
                index for index, scope in self._list(origin.service_name) if scope.includes(origin)
            ]
            self._found.update(indexes)
            if not indexes or not self._overlaps(log.first_line_at_ns, log.last_line_at_ns):
                continue
            if self._request.is_latest_only and not self.is_named(origin):
                latest[origin.task_name] = log
            else:
                selected.append(log)
        selected += _drop_earlier_revisions(latest.values())
        self._shown_services = {log.origin.service_name for log in selected}
        return [log for log in selected if self.positions.get(log.origin.task_id) != SKIPPED]

    def is_named(self, origin: LogOrigin) -> bool:
        """Return whether the request names a task by its ID."""
        return any(scope.task_prefixes and scope.includes(origin) for _, scope in self._list(""))

    def has_report(self, origin: LogOrigin) -> bool:
        """Return whether `report` covers the gaps in a selected log."""
        return not (self._request.is_latest_only or self.is_named(origin))

    def report(self, losses: Sequence[LogLoss]) -> LogReport:
        """Return the report for the leader, after `select`."""
        missing = []
        for loss in losses:
            indexes = [
                index
                for index, scope in self._list(loss.service_name)
                if not scope.task_prefixes
                and loss.owner_id in scope.owner_ids
                and scope.has_version(loss.service_name, loss.first_revision, loss.last_revision)
            ]
            self._found.update(indexes)
            is_replaced = self._request.is_latest_only and loss.service_name in self._shown_services
            is_in_range = self._overlaps(loss.first_line_at_ns, loss.last_line_at_ns)
            if indexes and is_in_range and not is_replaced:
                missing.append(
                    MissingLogs(
                        owner_id=loss.owner_id,
                        service_name=loss.service_name,
                        kind=LogNoticeKind[loss.reason.name],
                        task_count=loss.task_count,
                        since_ns=loss.first_line_at_ns,
                        until_ns=loss.last_line_at_ns,
                    )
                )
        return LogReport(
            losses=tuple(missing[-REPORTED_LOSSES_LIMIT:]), found_scopes=tuple(sorted(self._found))
        )

    def _list(self, service_name: str) -> list[tuple[int, LogScope]]:
        return [*self._scopes.get(service_name, ()), *self._scopes.get("", ())]

    def _overlaps(self, first_ns: int, last_ns: int) -> bool:
        since_ns, until_ns = self._lines.since_ns, self._lines.until_ns
        return last_ns >= (since_ns or 0) and (until_ns is None or first_ns < until_ns)


def _drop_earlier_revisions(logs: Collection[RetainedLog]) -> list[RetainedLog]:
    """Keep the slots of the revision that each service ran last."""
    ordered = sorted(logs, key=lambda log: log.last_line_at_ns)
    revisions = {log.origin.service_name: log.origin.revision for log in ordered}
    return [log for log in ordered if log.origin.revision == revisions[log.origin.service_name]]


@dataclass(frozen=True)
class NodeLogs:
    """Where a node's logs are."""

    engines: Mapping[str, Engine]
    store: LogStore
    list_pending: Callable[[Collection[str]], Sequence[LogOrigin]]


class _OutOfTime(Exception):
    """The search has reached `SEARCH_TIME_LIMIT_S`."""


@dataclass(eq=False)
class _Input:
    """A source in the merge."""

    source: LogSource
    is_announced: bool
    """Whether the leader expects a last page."""
    has_report: bool = False
    """Whether the report covers the gaps in the log."""
    head: LogPage | None = None


class Publication:
    """Serves one request. The searches that share `turn` take one step at a time."""

    def __init__(
        self,
        env: Env,
        logs: NodeLogs,
        request: LogStreamRequest,
        stream: Stream,
        turn: asyncio.Lock,
    ) -> None:
        self._env = env
        self._logs = logs
        self._request = request
        self._stream = stream
        self._turn = turn
        self._access = LogAccess(request, logs.engines, logs.store, env.wall(), self._step)
        self._inputs: dict[_Input, None] = {}
        self._queue: list[tuple[int, int, _Input]] = []
        self._waiting: list[RetainedLog] = []
        self._serial = itertools.count()
        self._held_pages = 0
        self._remaining_s: float | None = SEARCH_TIME_LIMIT_S if request.lines.pattern else None
        self._is_searching = False
        self._has_searched = False
        # gRPC allows one write at a time.
        self._sending = asyncio.Lock()

    async def run(self) -> None:
        """Send all requested logs. Stream errors are reported by the receiving side."""
        name = f"logs/{self._request.stream_id}"
        helpers = [self._env.spawn(f"{name}/keepalive", self._keep_alive())]
        try:
            await self._send_history()
            # Canceling a write would break the stream.
            async with self._sending:
                helpers[0].cancel()
            for entry in tuple(self._inputs):
                helpers.append(self._env.spawn(f"logs/{entry.source.task_id}", self._follow(entry)))
            await asyncio.wait(helpers)
        except (CallError, StreamBroken):
            pass
        finally:
            for helper in helpers:
                helper.cancel()
            for entry in self._inputs:
                entry.source.close()

    async def _send_history(self) -> None:
        request, selector, cut_short_at_ns = self._request, None, None
        for target in request.tasks:
            source = LogSource(self._access, target.task_id, target.position)
            self._add(_Input(source, is_announced=True))
        listed = tuple(self._inputs)
        try:
            if request.lines.pattern:
                matcher = await self._step(partial(self._logs.store.compile, request.lines.pattern))
                self._access.is_match = matcher.is_match
            if request.retained is not None:
                with contextlib.suppress(OSError):
                    selector = await self._step(partial(self._add_retained, request.retained))
            for entry in listed:
                await self._open(entry)
            await self._merge(selector)
        except _OutOfTime:
            unread = [entry.source.next_ns for entry in self._inputs if not entry.source.is_idle]
            unread += (log.first_line_at_ns for log in self._waiting[-1:])
            cut_short_at_ns = max(min(unread, default=0), request.lines.since_ns or 0)
        self._remaining_s = None
        if request.is_search:
            report = LogReport(is_unreadable=request.retained is not None)
            if selector is not None:
                report = selector.report(await self._logs.store.list_losses(selector.owner_ids))
            await self._send(LogMessage(report=replace(report, cut_short_at_ns=cut_short_at_ns)))
        if cut_short_at_ns is not None:
            await self._abandon_history()

    async def _add_retained(self, request: RetainedLogsRequest) -> LogSelector:
        selector = LogSelector(request, self._request.lines)
        # Logs move from the engines to the store, so in this order none is missed.
        now_ns = self._env.wall()
        logs = {
            origin.task_id: RetainedLog(
                origin=origin,
                first_line_at_ns=0,
                last_line_at_ns=now_ns,
                retained_at_ns=now_ns,
                size_bytes=0,
            )
            for origin in self._logs.list_pending(selector.owner_ids)
        }
        for log in await self._logs.store.list_logs(selector.owner_ids):
            logs[log.origin.task_id] = log
        selected = selector.select(tuple(logs.values()))
        self._waiting = sorted(selected, key=lambda log: log.first_line_at_ns, reverse=True)
        return selector

    def _admit(self, selector: LogSelector) -> None:
        """Add the oldest of the waiting logs to the merge."""
        log = self._waiting.pop()
        origin, position = log.origin, selector.positions.get(log.origin.task_id, "")
        source = LogSource(self._access, origin.task_id, position, origin)
        source.next_ns = max(source.next_ns, log.first_line_at_ns)
        self._add(_Input(source, is_announced=False, has_report=selector.has_report(origin)))

    def _is_next(self, time_ns: int) -> bool:
        """Return whether no other log can have an older line."""
        return not (self._queue and self._queue[0][0] < time_ns) and not (
            self._waiting and self._waiting[-1].first_line_at_ns < time_ns
        )

    def _add(self, entry: _Input) -> None:
        self._inputs[entry] = None
        heapq.heappush(self._queue, (entry.source.next_ns, next(self._serial), entry))

    async def _open(self, entry: _Input) -> None:
        source = entry.source
        try:
            await source.open()
        except _READ_ERRORS as error:
            await self._publish(entry, _describe_error(source, error))
        else:
            # If the stream breaks after this point, the leader resumes from this position.
            await self._publish(entry, LogPage(task_id=source.task_id, position=source.position))

    async def _merge(self, selector: LogSelector | None) -> None:
        while self._queue or self._waiting:
            if selector is not None and not (self._queue and self._is_next(self._queue[0][0])):
                self._admit(selector)
                continue
            _, _, entry = heapq.heappop(self._queue)
            if entry not in self._inputs:
                continue
            source, position = entry.source, entry.source.position
            if (page := entry.head) is not None:
                entry.head = None
                self._held_pages -= source.origin is not None
            else:
                page = await self._read(entry)
            if page.lines and not self._is_next(page.lines[0].time_ns):
                self._hold(entry, page, position)
            elif page.lines or page.problem or page.is_last or source.is_idle:
                await self._publish(entry, page)
            if entry in self._inputs and not source.is_idle:
                self._add(entry)

    def _hold(self, entry: _Input, page: LogPage, position: str) -> None:
        """Keep a page until all older pages have been sent."""
        if entry.source.is_retained and self._held_pages >= HELD_PAGES_LIMIT:
            entry.source.seek(position)
        else:
            entry.head = page
            self._held_pages += entry.source.origin is not None

    async def _abandon_history(self) -> None:
        self._queue, self._waiting = [], []
        for entry in tuple(self._inputs):
            source, entry.head = entry.source, None
            if not self._request.follow or source.origin is not None:
                source.close()
                del self._inputs[entry]
                if source.origin is None:
                    await self._send(LogMessage(page=LogPage(task_id=source.task_id, is_last=True)))
            elif not source.is_idle:
                source.skip_history(self._env.wall())

    async def _follow(self, entry: _Input) -> None:
        with contextlib.suppress(CallError, StreamBroken):
            while entry in self._inputs:
                page = await self._read(entry)
                if page.lines or page.problem or page.is_last:
                    await self._publish(entry, page)

    async def _read(self, entry: _Input) -> LogPage:
        """Return a source's next page. An error terminates only that task's logs."""
        source = entry.source
        try:
            await source.more()
            page = await source.read()
        except _READ_ERRORS as error:
            return _describe_error(source, error)
        is_reported = entry.has_report and source.is_retained
        return replace(page, problem="") if is_reported and page.problem else page

    async def _publish(self, entry: _Input, page: LogPage) -> None:
        if page.is_last:
            entry.source.close()
            del self._inputs[entry]
        # The leader does not hear of the removed tasks that have no matching lines.
        entry.is_announced |= bool(page.lines or page.problem)
        if entry.is_announced:
            await self._send(LogMessage(page=page))

    async def _step(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run a bounded step of the search in the account's turn. Raises _OutOfTime."""
        if self._remaining_s is not None and self._remaining_s <= 0:
            raise _OutOfTime
        started_at, self._is_searching = self._env.now(), True
        try:
            # A step that finds its data in memory does not yield to the heartbeats by itself.
            await self._env.clock.sleep(0)
            async with self._turn:
                return await work()
        finally:
            self._is_searching, self._has_searched = False, True
            if self._remaining_s is not None:
                self._remaining_s -= self._env.now() - started_at

    async def _keep_alive(self) -> None:
        with contextlib.suppress(CallError, StreamBroken):
            while True:
                await self._env.clock.sleep(KEEPALIVE_S)
                if self._is_searching or self._has_searched:
                    self._has_searched = False
                    await self._send(LogMessage(is_searching=True))

    async def _send(self, message: LogMessage) -> None:
        data = codec.encode(message)
        async with self._sending:
            await self._env.turn()
            await self._stream.send(data)


def _describe_error(source: LogSource, error: Exception) -> LogPage:
    # If a removed task is in neither place, it has no lines, or the report has its loss.
    is_gone = source.origin is not None and not source.is_retained and isinstance(error, Rejected)
    problem = "" if is_gone else str(error)
    return LogPage(task_id=source.task_id, problem=problem, is_last=True, origin=source.origin)
