"""Runs the time-series database outside the event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import sqlite3
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from skep.domain.messages.history import Annotation
from skep.manager.cluster.timeseries.adapters.database import Database
from skep.manager.cluster.timeseries.core.minutes import Block
from skep.manager.cluster.timeseries.core.retention import RangeQuery, Table

T = TypeVar("T")


class ThreadedDatabase:
    """A `TimeSeriesStorage` that runs the SQLite database in a dedicated thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._thread = concurrent.futures.ThreadPoolExecutor(1, "history")
        self._database: Database | None = None

    async def open(self) -> None:
        self._database = await self._run_in_thread(lambda: Database(self._path))

    async def write(self, minutes: Sequence[Block], marks: Sequence[Annotation]) -> None:
        await self._run_in_thread(lambda: self._opened.write(minutes, marks))

    async def downsample(self, now_s: int) -> None:
        await self._run_in_thread(lambda: self._opened.downsample(now_s))

    async def fit(self, query: RangeQuery, recent: Sequence[Block]) -> RangeQuery | None:
        return await self._run_in_thread(lambda: self._opened.fit(query, recent))

    async def read(self, query: RangeQuery, recent: Sequence[Block]) -> Table:
        return await self._run_in_thread(lambda: self._opened.read(query, recent))

    async def marks(self, since_s: int, names: Sequence[str]) -> tuple[Annotation, ...]:
        return await self._run_in_thread(lambda: self._opened.marks(since_s, names))

    async def close(self) -> None:
        if self._database is not None:
            await self._run_in_thread(self._database.close)
        self._thread.shutdown(wait=False)

    @property
    def _opened(self) -> Database:
        if self._database is None:
            raise OSError(f"{self._path} is not open")
        return self._database

    async def _run_in_thread(self, work: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        except sqlite3.Error as error:
            raise OSError(f"{self._path}: {error}") from error
