"""Streaming calls: watches, logs and backups.

An interrupted watch or log stream resumes on another manager without losing or repeating messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TypeVar

from skep.api import codec
from skep.client.backupfile import BackupWriter
from skep.client.calls import ATTEMPT_LIMIT_S, DELAY_LIMIT_S, FIRST_DELAY_S, Caller
from skep.client.errors import ServerError, Unavailable, from_call
from skep.domain.base import Struct, pairs, replace
from skep.domain.messages.control import (
    GetClusterRequest,
    GetClusterResponse,
    WatchEvent,
    WatchRequest,
)
from skep.domain.messages.logs import LogEvent, ReadLogsRequest
from skep.domain.messages.managers import BackupChunk, BackupClusterRequest
from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.runtime.backoff import next_delay

R = TypeVar("R", bound=Struct)

_RETRYABLE = frozenset({Code.UNAVAILABLE, Code.UNKNOWN, Code.DEADLINE_EXCEEDED})


class Interrupted(Exception):
    """A stream broke after `open_s` seconds, and can be resumed on another manager."""

    def __init__(self, message: str, open_s: float) -> None:
        super().__init__(message)
        self.open_s = open_s


async def stream(
    caller: Caller, method: str, request: Struct, message_type: type[R]
) -> AsyncGenerator[R, None]:
    """Yield the messages of a stream until the manager closes it.

    Raises:
        Interrupted: The stream broke and can be retried.
        ClientError: The stream failed permanently.
    """
    clock = caller.clock
    opened_at: float | None = None
    try:
        connection = await caller.open(method, request)
        opened_at = clock.now()
        try:
            while (frame := await connection.receive()) is not None:
                yield codec.decode_revealed(message_type, frame)
        finally:
            await connection.close()
    except (StreamBroken, CallError) as error:
        if isinstance(error, CallError) and error.code not in _RETRYABLE:
            raise from_call(error) from None
        # Canceling the reader can surface as a broken stream.
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise asyncio.CancelledError from error
        open_s = 0.0 if opened_at is None else clock.now() - opened_at
        raise Interrupted(str(error), open_s) from None
    except Rejected as error:
        raise ServerError(f"failed to decode a {method} message: {error}") from None


class Cursor:
    """A watcher's position in the change stream.

    A commit can contain several events. If a stream breaks in the middle of a commit, it resumes
    before that commit and skips the events that were already delivered.
    """

    def __init__(self, version: int) -> None:
        self._version = version
        self._seen = 0
        self._is_commit_complete = True
        self._to_skip = 0

    def resume(self) -> int:
        """Prepare for a new stream, and return the version that it should start after."""
        if self._is_commit_complete:
            return self._version
        self._to_skip = self._seen
        return self._version - 1

    def advance(self, event: WatchEvent) -> bool:
        """Advance past an event. Return False if it was already delivered."""
        if event.action is None and not event.is_resync and event.version < self._version:
            # A new stream first reports its start version, which precedes the partially delivered
            # commit.
            return False
        if event.action is None:
            # A resync, or a bookmark: everything up to this version has been sent.
            self._version, self._seen = event.version, 0
            self._is_commit_complete, self._to_skip = True, 0
            return True
        if event.version == self._version and not self._is_commit_complete:
            if self._to_skip:
                self._to_skip -= 1
                return False
            self._seen += 1
            return True
        self._version, self._seen = event.version, 1
        self._is_commit_complete, self._to_skip = False, 0
        return True


async def watch(
    caller: Caller, from_version: int | None, kinds: tuple[str, ...]
) -> AsyncGenerator[WatchEvent, None]:
    """Yield changes, resuming after interruptions; see `Cluster.watch`."""
    if from_version is None:
        # Pin the start version, so that a reconnect does not skip changes.
        info = await caller.call("GetCluster", GetClusterRequest(), GetClusterResponse)
        from_version = info.version
    cursor = Cursor(from_version)
    delay_s = 0.0
    while True:
        request = WatchRequest(from_version=cursor.resume(), kinds=kinds, batch_events=True)
        try:
            async with aclosing(stream(caller, "Watch", request, WatchEvent)) as events:
                async for batch in events:
                    delay_s = 0.0
                    await caller.refresh_addresses()
                    for event in (replace(batch, batch=()), *batch.batch):
                        if cursor.advance(event):
                            yield event
        except Interrupted:
            pass
        # A manager closes a watch stream only when it shuts down.
        caller.use_next_manager()
        await caller.clock.sleep(delay_s)
        delay_s = next_delay(delay_s, DELAY_LIMIT_S, minimum=FIRST_DELAY_S)


class StreamRetry:
    """Backoff and deadline for consecutive stream failures.

    A stream that stayed open for longer than the timeout of one attempt counts as a success.
    """

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._failing_since: float | None = None
        self._delay_s = 0.0

    def reset(self) -> None:
        """Reset the backoff after a stream made progress."""
        self._failing_since, self._delay_s = None, 0.0

    async def wait_after(self, error: Interrupted) -> None:
        """Wait before the next attempt. Raises Unavailable once the client's deadline has
        passed.
        """
        clock = self._caller.clock
        now = clock.now()
        if error.open_s > ATTEMPT_LIMIT_S:
            self.reset()
        if self._failing_since is None:
            self._failing_since = now
        elif now - self._failing_since > self._caller.deadline_s:
            addresses = ", ".join(self._caller.addresses)
            raise Unavailable(
                f"no manager at {addresses} could read the logs (last error: {error})"
            ) from None
        self._caller.use_next_manager()
        await clock.sleep(self._delay_s)
        self._delay_s = next_delay(self._delay_s, DELAY_LIMIT_S, minimum=FIRST_DELAY_S)


async def logs(caller: Caller, request: ReadLogsRequest) -> AsyncGenerator[LogEvent, None]:
    """Yield log events, resuming after interruptions; see `Cluster.logs`."""
    positions: dict[str, str] = {}
    retry = StreamRetry(caller)
    while True:
        request = replace(request, positions=pairs(positions))
        try:
            async with aclosing(stream(caller, "ReadLogs", request, LogEvent)) as events:
                async for event in events:
                    retry.reset()
                    if event.task_id is not None and event.position:
                        positions[event.task_id] = event.position
                    if event.lines or event.problem:
                        yield event
            return
        except Interrupted as error:
            await retry.wait_after(error)


async def backup(caller: Caller, passphrase: str) -> AsyncGenerator[bytes, None]:
    """Yield the chunks of a backup file; see `Cluster.backup`."""
    salt = caller.ids.new_id().encode() if passphrase else b""
    writer = BackupWriter(passphrase=passphrase, salt=salt)
    try:
        async with aclosing(
            stream(caller, "BackupCluster", BackupClusterRequest(), BackupChunk)
        ) as parts:
            async for part in parts:
                yield writer.add(part)
    except Interrupted as error:
        raise Unavailable(f"backup interrupted: {error}") from None
    if not writer.is_complete:
        raise Unavailable("backup interrupted: the stream ended early")
