"""Streaming endpoints: logs and events."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import Any

import msgspec

from skep.api import codec
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.fairness import ConcurrencyLimiter
from skep.domain.messages.logs import LogEvent, LogStream, ReadLogsRequest
from skep.domain.rows.objects import Service, Task
from skep.errors import CallError, Code, Rejected
from skep.manager.api.dockerapi.context import CONTROL, Context
from skep.manager.api.dockerapi.core import events, frames
from skep.manager.api.dockerapi.core.containers import find_task_by_container
from skep.manager.api.dockerapi.core.filters import parse_filters, resolve
from skep.manager.api.dockerapi.messages import (
    MULTIPLEXED_STREAM,
    RAW_STREAM,
    Request,
    Response,
)
from skep.manager.database.store.core.command import Change
from skep.manager.workloads.resources.core.find import find

# A log stream is resumed after a leader change, which takes a few seconds.
ATTEMPTS = 40
RETRY_INTERVAL_S = 0.5
# Every watcher adds to the cost of every write.
WATCHERS_LIMIT = 64


class StreamHandlers:
    """Handlers that stream logs and events."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._watchers = ConcurrencyLimiter("event streams", WATCHERS_LIMIT)

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Response]]]:
        """Return the handlers, keyed by method and path."""
        return {
            "GET /services/{}/logs": self._service_logs,
            "GET /tasks/{}/logs": self._task_logs,
            "GET /containers/{}/logs": self._container_logs,
            "GET /events": self._events,
        }

    # ---------------------------------------------------------------------------------- logs

    async def _service_logs(self, request: Request, ref: str) -> Response:
        await self._context.authorize("GetService")
        service = resolve(self._context.tables, Service, ref)
        is_raw = service.spec.task.run.container.is_tty
        return await self._logs(request, ReadLogsRequest(services=(service.id,)), is_raw=is_raw)

    async def _task_logs(self, request: Request, ref: str) -> Response:
        await self._context.authorize("GetTask")
        return await self._logs_of_task(
            find(self._context.tables, Task, ref, any_prefix=True), request
        )

    async def _container_logs(self, request: Request, ref: str) -> Response:
        await self._context.authorize("GetTask")
        return await self._logs_of_task(find_task_by_container(self._context.tables, ref), request)

    async def _logs_of_task(self, task: Task, request: Request) -> Response:
        service = self._context.tables.get(Service, task.service_id)
        is_raw = service is not None and service.spec.task.run.container.is_tty
        return await self._logs(request, ReadLogsRequest(tasks=(task.id,)), is_raw=is_raw)

    async def _logs(
        self, request: Request, logs_request: ReadLogsRequest, *, is_raw: bool
    ) -> Response:
        streams = {
            stream
            for stream, name in ((LogStream.STDOUT, "stdout"), (LogStream.STDERR, "stderr"))
            if request.flag(name)
        }
        if not streams:
            raise Rejected("Bad parameters: you must choose at least one stream")
        tail = request.query.get("tail", "all")
        logs_request = replace(
            logs_request,
            tail=None if tail in ("all", "", "-1") else request.number("tail"),
            since_ns=events.parse_time(request.query.get("since", "")) or None,
            follow=request.flag("follow"),
            # Docker's clients look up the task of each line, and exit if it is missing.
            exclude_removed=True,
        )
        log_format = frames.LogFormat(
            streams=frozenset(streams),
            timestamps=request.flag("timestamps"),
            details=request.flag("details"),
            is_raw=is_raw,
            until_ns=events.parse_time(request.query.get("until", "")) or None,
        )
        lines = self._log_events(logs_request)
        # Wait for the first event, so that a rejected request gets the right HTTP status.
        first = await anext(lines, None)

        async def chunks() -> AsyncGenerator[bytes, None]:
            async with contextlib.aclosing(lines):
                if first is not None:
                    yield frames.log_chunk(self._context.tables, first, log_format)
                    async for event in lines:
                        yield frames.log_chunk(self._context.tables, event, log_format)

        return Response(content_type=RAW_STREAM if is_raw else MULTIPLEXED_STREAM, chunks=chunks())

    async def _log_events(self, request: ReadLogsRequest) -> AsyncGenerator[LogEvent, None]:
        """Yield log events, resuming after leader changes. The first event may have no lines."""
        positions: dict[str, str] = {}
        failures = 0
        while True:
            stream = self._context.channel.open(f"{CONTROL}ReadLogs")
            try:
                await stream.send(codec.encode(replace(request, positions=pairs(positions))))
                while (data := await stream.receive()) is not None:
                    event, failures = codec.decode(LogEvent, data), 0
                    if event.task_id is not None and event.position:
                        positions[event.task_id] = event.position
                    yield event
                return
            except CallError as error:
                failures += 1
                if error.code is not Code.UNAVAILABLE or failures > ATTEMPTS:
                    raise
            finally:
                await stream.close()
            await self._context.env.clock.sleep(RETRY_INTERVAL_S)

    # -------------------------------------------------------------------------------- events

    async def _events(self, request: Request, _: str) -> Response:
        await self._context.authorize("Watch")
        filters = parse_filters(request.query.get("filters", ""))
        since = events.parse_time(request.query.get("since", ""))
        until = events.parse_time(request.query.get("until", ""))
        with self._watchers.acquire():
            pass  # Fail early if at the limit, so that the error gets the right HTTP status.
        return Response(chunks=self._stream_events(events.EventFeed(filters), since, until))

    async def _stream_events(
        self, feed: events.EventFeed, since_ns: int | None, until_ns: int | None
    ) -> AsyncGenerator[bytes, None]:
        store, env = self._context.store, self._context.env
        position, wake = store.version, asyncio.Event()
        with contextlib.ExitStack() as cleanup:
            cleanup.enter_context(self._watchers.acquire())
            cleanup.callback(store.subscribe(lambda _: wake.set()))
            if since_ns is not None:
                yield _json_lines(
                    feed.replay(self._redact(store.window.retained()), since_ns, until_ns)
                )
            while until_ns is None or env.wall() < until_ns:
                changes: list[Change] | None = store.window.since(position)
                position = store.version
                wake.clear()
                if changes is None:
                    # The client has fallen too far behind the change history.
                    return
                if data := _json_lines(feed.convert(self._redact(changes))):
                    yield data
                if until_ns is None:
                    await wake.wait()
                else:
                    with contextlib.suppress(TimeoutError):
                        timeout_s = max(until_ns - env.wall(), 0) / SECOND_NS
                        await env.clock.within(timeout_s, wake.wait())
                try:
                    self._context.channel.authorize(f"{CONTROL}Watch")
                except CallError:
                    # The change may have revoked the user's access.
                    return

    def _redact(self, changes: Iterable[Change]) -> Iterable[Change]:
        return map(self._context.redactor.apply, changes)


def _json_lines(items: Any) -> bytes:
    return b"".join(msgspec.json.encode(item) + b"\n" for item in items)
