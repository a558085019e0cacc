"""Reads a container's logs from the engine.

One request fetches the existing logs. A following reader then makes a second request that stays
open. When that request closes for any reason, the logs after the reader's position are fetched
again to determine whether they are complete. This lets followers survive an engine restart.
"""

from __future__ import annotations

import enum
from typing import Any

import aiohttp
import msgspec

from skep.domain.base import SECOND_NS
from skep.domain.messages.logs import LogLine
from skep.domain.tasktext import quote
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.core.lines import format_position, parse_position
from skep.worker.engine.docker.adapters.api import RESPONSE_IDLE_TIMEOUT_S, DockerApi
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError
from skep.worker.engine.docker.core.frames import FrameDecoder, TerminalDecoder
from skep.worker.engine.docker.core.loglines import LineAssembler, LogPosition
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.protocol import LogChunk, LogQuery, LogsNotStored

# Same as in the process engine: a page must not block the event loop for over a millisecond.
PAGE_BYTES = 32 * 1024
PAGE_LINES = 200
# Polling interval while the engine is unresponsive, or while a container has no open log stream,
# for example before it starts.
RETRY_S = 0.5
# Errors returned for log drivers that do not store logs on the node.
_UNREADABLE = 501
_UNREADABLE_MESSAGES = ("does not support reading", "is not logging output")
# Podman parses timestamps as floats, and would otherwise omit the line at exactly this time.
ROUNDING_NS = 1_000


class _Phase(enum.Enum):
    """The state of a reader."""

    BEGIN = "history not yet requested"
    HISTORY = "reading the history"
    FOLLOW = "reading new lines"
    PAUSE = "waiting to retry"
    END = "finished"


class _State(msgspec.Struct, frozen=True, rename="pascal"):
    status: str = ""


class _Config(msgspec.Struct, frozen=True, rename="pascal"):
    tty: bool = False


class _LogConfig(msgspec.Struct, frozen=True, rename="pascal"):
    type: str = ""


class _HostConfig(msgspec.Struct, frozen=True, rename="pascal"):
    log_config: _LogConfig = _LogConfig()


class _Container(msgspec.Struct, frozen=True, rename="pascal"):
    id: str
    state: _State = _State()
    config: _Config = _Config()
    host_config: _HostConfig = _HostConfig()

    @property
    def has_exited(self) -> bool:
        """Whether the container has exited, so that its logs are complete."""
        return self.state.status in ("exited", "dead", "removing")


class ContainerLog:
    """A `LogReader` for a container. Use `open_log` to create one."""

    def __init__(self, api: DockerApi, env: Env, container: str, query: LogQuery) -> None:
        self._api = api
        self._env = env
        self._container = container
        self._query = query
        position = parse_position(query.position)
        self._has_position = position is not None
        self._lines = LineAssembler(LogPosition(*(position or (query.since_ns or 0, 0))))
        self._frames: FrameDecoder | TerminalDecoder = FrameDecoder()
        self._phase = _Phase.BEGIN
        self._has_exited = False
        self._response: aiohttp.ClientResponse | None = None

    async def open(self) -> None:
        """Read the first lines to establish the reader's position.

        Raises:
            Rejected: The container does not exist or its log driver does not support reading.
            Retryable: The engine does not respond.
        """
        requested_at_ns = self._env.wall()
        try:
            await self._request_history()
            await self._fill()
            if not self._has_position:
                self._lines.set_start(await self._find_start(requested_at_ns))
                self._has_position = True
        except BaseException:
            self.close()
            raise

    async def _find_start(self, requested_at_ns: int) -> LogPosition:
        """Return the position before the first line.

        If there are no lines yet, all future lines will be newer than the request.
        """
        if not self._lines.ready:
            return LogPosition(max(requested_at_ns, self._lines.mark.time_ns))
        first_at_ns = self._lines.ready[0].mark.time_ns
        if not (self._query.tail and (await self._api.get_capabilities()).shares_timestamps):
            return LogPosition(first_at_ns)
        # The tail may start in the middle of a run of lines with the same timestamp.
        while self._phase is _Phase.HISTORY and self._lines.last.time_ns == first_at_ns:
            await self._read_chunk()
        read_count = max(
            ready.mark.count for ready in self._lines.ready if ready.mark.time_ns == first_at_ns
        )
        full_log = await open_log(
            self._api, self._env, self._container, LogQuery(since_ns=first_at_ns)
        )
        try:
            return LogPosition(first_at_ns, max(0, await full_log._count_first() - read_count))
        finally:
            full_log.close()

    async def _count_first(self) -> int:
        """Return the number of messages that share the first line's timestamp."""
        time_ns, count = self._lines.mark.time_ns, 0
        while self._lines.ready and self._lines.ready[0].mark.time_ns == time_ns:
            self._lines.pop()
            count = self._lines.mark.count
            await self._fill()
        return count

    @property
    def position(self) -> str:
        return format_position((self._lines.mark.time_ns, self._lines.mark.count))

    @property
    def has_exited(self) -> bool:
        """Whether the container had already exited when its logs were last fetched."""
        return self._has_exited

    @property
    def is_at_end(self) -> bool:
        """Whether all lines have been returned and the log is complete."""
        return self._phase is _Phase.END and not self._lines.ready

    @property
    def has_unread_history(self) -> bool:
        """Whether more existing lines may be available to `fill` without blocking."""
        return self._phase is _Phase.HISTORY

    def peek(self) -> LogLine | None:
        """Return the next line without consuming it, or None if none has been fetched."""
        return self._lines.ready[0].line if self._lines.ready else None

    def pop(self) -> LogLine:
        """Consume the line that `peek` returns."""
        return self._lines.pop()

    async def fill(self) -> None:
        """Fetch a page of existing lines.

        Raises:
            Rejected: The logs cannot be read.
            Retryable: The engine does not respond and the reader is not following.
        """
        try:
            if self._phase is _Phase.BEGIN:
                await self._request_history()
            await self._fill()
        except Retryable:
            if not self._query.follow:
                raise
            self._pause()

    async def read(self) -> LogChunk:
        await self.fill()
        lines: list[LogLine] = []
        size = 0
        while self._lines.ready and size < PAGE_BYTES and len(lines) < PAGE_LINES:
            line = self._lines.pop()
            lines.append(line)
            size += len(line.text)
        is_end = self._phase is _Phase.END and not lines
        return LogChunk(lines=tuple(lines), position=self.position, is_end=is_end)

    async def more(self) -> None:
        while not self._lines.ready:
            match self._phase:
                case _Phase.FOLLOW:
                    try:
                        await self._read_chunk()
                    except Retryable:
                        self._pause()
                case _Phase.PAUSE:
                    await self._env.clock.sleep(RETRY_S)
                    self._phase = _Phase.BEGIN
                case _:
                    return

    def close(self) -> None:
        if self._response is not None:
            self._response.close()
            self._response = None

    async def _fill(self) -> None:
        """Buffer up to a page of existing lines, without waiting for new output."""
        while self._phase is _Phase.HISTORY and len(self._lines.ready) < PAGE_LINES:
            await self._read_chunk()

    async def _read_chunk(self) -> None:
        """Read the next chunk of the stream. Safe to cancel."""
        if self._phase is _Phase.FOLLOW and self._response is None:
            await self._request(follow=True)
        assert self._response is not None
        with self._api.translate_errors():
            data = await self._response.content.readany()
        if data:
            for message in self._frames.feed(data):
                self._lines.feed(message)
        else:
            self._handle_eof()

    def _handle_eof(self) -> None:
        """Handle the end of the stream."""
        self.close()
        if self._phase is _Phase.FOLLOW:
            self._pause()
            return
        for message in self._frames.flush():
            self._lines.feed(message)
        is_final = self._has_exited or not self._query.follow
        self._lines.finish(is_final=is_final)
        self._phase = _Phase.END if is_final else _Phase.FOLLOW

    def _pause(self) -> None:
        """Close the stream and schedule a refetch of the logs after a delay."""
        self.close()
        self._phase = _Phase.PAUSE

    async def _request_history(self) -> None:
        container = await self._inspect()
        if container is None:
            if not self._has_position:
                raise Rejected("logs are unavailable because the container no longer exists")
            self._phase = _Phase.END
            return
        self._has_exited = container.has_exited
        self._is_tty = container.config.tty
        capabilities = await self._api.get_capabilities()
        self._lines.ends_are_marked = capabilities.marks_line_ends and not self._is_tty
        self._driver = container.host_config.log_config.type
        await self._request(follow=False)
        self._phase = _Phase.HISTORY

    async def _inspect(self) -> _Container | None:
        try:
            path = ApiPath("containers", self._container, "json")
            body = await self._api.read(path, deadline_s=RESPONSE_IDLE_TIMEOUT_S)
        except ApiError as error:
            if error.status == NOT_FOUND:
                return None
            raise _describe_failure(error) from error
        return msgspec.json.decode(body, type=_Container)

    async def _request(self, *, follow: bool) -> None:
        self.close()
        self._lines.restart()
        self._frames = TerminalDecoder() if self._is_tty else FrameDecoder()
        try:
            self._response = await self._api.open(
                ApiPath("containers", self._container, "logs"),
                silence_s=None if follow else RESPONSE_IDLE_TIMEOUT_S,
                **self._params(follow=follow),
            )
        except ApiError as error:
            if error.status == _UNREADABLE or any(
                phrase in error.message for phrase in _UNREADABLE_MESSAGES
            ):
                raise LogsNotStored(
                    f"log driver {self._driver!r} does not store logs on the node; read them at "
                    "the driver's destination"
                ) from error
            raise _describe_failure(error) from error

    def _params(self, *, follow: bool) -> dict[str, Any]:
        params: dict[str, Any] = {
            "stdout": "1",
            "stderr": "1",
            "timestamps": "1",
            "follow": str(int(follow)),
        }
        if self._has_position or follow or self._query.since_ns is not None:
            since_ns = max(0, self._lines.mark.since_ns - ROUNDING_NS)
            seconds, nanoseconds = divmod(since_ns, SECOND_NS)
            params["since"] = f"{seconds}.{nanoseconds:09}"
        if not self._has_position and not follow and self._query.tail is not None:
            params["tail"] = str(self._query.tail)
        return params


async def open_log(api: DockerApi, env: Env, container: str, query: LogQuery) -> ContainerLog:
    """Open a reader for a container's logs. See `ContainerLog.open` for the errors raised."""
    log = ContainerLog(api, env, container, query)
    await log.open()
    return log


async def read_tail(api: DockerApi, env: Env, container: str, count: int) -> list[LogLine]:
    """Return the last log lines of an exited container, oldest first.

    Raises the same errors as `open_log`.
    """
    log = await open_log(api, env, container, LogQuery(tail=count))
    lines: list[LogLine] = []
    try:
        while not (chunk := await log.read()).is_end:
            lines += chunk.lines
    finally:
        log.close()
    return lines


async def last_lines(api: DockerApi, env: Env, container: str, count: int) -> list[str]:
    """Return the last log lines of an exited container as strings."""
    lines = await read_tail(api, env, container, count)
    return [line.text.decode(errors="replace") for line in lines]


def _describe_failure(error: ApiError) -> Retryable:
    # The engine's message can quote a logging option, and viewers receive this error.
    reason = quote(error.message, f"the engine responded with status {error.status}")
    return Retryable("failed to read logs: " + reason)
