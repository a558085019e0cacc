"""The logs of simulated tasks. Each started task writes one line, which is its ID."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from skep.domain.base import TaskId
from skep.domain.messages.logs import LogLine, LogStream
from skep.worker.engine.protocol import LogChunk, LogQuery, Started


@dataclass
class SimLogs:
    """One machine's task logs."""

    is_hanging: bool = False
    """Whether reading a whole log hangs."""
    read: list[TaskId] = field(default_factory=list)
    """The tasks whose whole log has been requested."""

    def open(self, task_id: TaskId, started: Started | None, query: LogQuery) -> SimLogReader:
        lines = []
        if started is not None:
            text, time_ns = task_id.encode(), started.started_at_ns
            lines.append(LogLine(time_ns=time_ns, stream=LogStream.STDOUT, text=text))
        if query.tail is None:
            self.read.append(task_id)
        return SimLogReader(tuple(lines), self.is_hanging and query.tail is None)


@dataclass
class SimLogReader:
    """A `LogReader` for a task that writes nothing more."""

    lines: tuple[LogLine, ...]
    is_hanging: bool
    position: str = ""

    async def read(self) -> LogChunk:
        if self.is_hanging:
            await asyncio.Event().wait()
        lines, self.lines = self.lines, ()
        return LogChunk(lines=lines, is_end=not lines)

    async def more(self) -> None:
        pass

    def close(self) -> None:
        pass
