"""Defers loading the store, so that an agent without retained logs does not pay for its code."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from skep.domain.base import TaskId
    from skep.domain.log_patterns import LineMatcher
    from skep.domain.logs import LogFilter, LogOrigin, LogRetention
    from skep.domain.messages.logs import LogLine
    from skep.runtime.env import Env
    from skep.worker.engine.protocol import LogReader
    from skep.worker.logs.files import LogFiles
    from skep.worker.logs.protocol import LogLoss, LogStore, LossReason, RetainedLog

T = TypeVar("T")


class LazyLogStore:
    """Implements `LogStore`."""

    def __init__(self, env: Env, files: LogFiles) -> None:
        self._env = env
        self._files = files
        self._retention: LogRetention | None = None
        self._store: LogStore | None = None

    async def retain(
        self, origin: LogOrigin, reader: LogReader | None, last_lines: Sequence[LogLine] = ()
    ) -> None:
        await self._load().retain(origin, reader, last_lines)

    async def record_loss(self, origin: LogOrigin, reason: LossReason) -> None:
        await self._load().record_loss(origin, reason)

    async def list_logs(self, owner_ids: Collection[str]) -> Sequence[RetainedLog]:
        return await self._load().list_logs(owner_ids) if self._is_used() else ()

    async def list_losses(self, owner_ids: Collection[str]) -> Sequence[LogLoss]:
        return await self._load().list_losses(owner_ids) if self._is_used() else ()

    async def list_owners(self) -> Collection[str]:
        return await self._load().list_owners() if self._is_used() else ()

    async def has_log(self, task_id: TaskId) -> bool:
        return self._is_used() and await self._load().has_log(task_id)

    async def run_search(self, work: Callable[[], T]) -> T:
        return await self._files.search(work)

    async def compile(self, pattern: str) -> LineMatcher:
        return await self._load().compile(pattern)

    async def open(
        self, task_id: TaskId, lines: LogFilter, *, tail: int | None = None, position: str = ""
    ) -> LogReader:
        return await self._load().open(task_id, lines, tail=tail, position=position)

    async def enforce(self, retention: LogRetention) -> None:
        self._retention = retention
        if self._is_used():
            await self._load().enforce(retention)

    async def remove_owners(self, owner_ids: Collection[str]) -> None:
        if self._is_used():
            await self._load().remove_owners(owner_ids)

    async def reclaim(self, size_bytes: int) -> int:
        return await self._load().reclaim(size_bytes) if self._is_used() else 0

    def _is_used(self) -> bool:
        return self._store is not None or self._files.exists()

    def _load(self) -> LogStore:
        if self._store is None:
            from skep.worker.logs.store import FileLogStore

            self._store = FileLogStore(self._env, self._files, self._retention)
        return self._store
