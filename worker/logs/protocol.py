"""The interface of a node's store of retained logs."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Protocol, TypeVar

from skep.domain.base import ServiceId, Struct, TaskId
from skep.domain.logs import LogFilter, LogOrigin, LogRetention
from skep.domain.messages.logs import LogLine
from skep.worker.engine.protocol import LogReader

if TYPE_CHECKING:
    from skep.domain.log_patterns import LineMatcher

T = TypeVar("T")

POSITION_PREFIX = "retained:"
"""Starts the positions of retained logs, which differ from those of the engines."""


class RetainedLog(Struct, frozen=True, kw_only=True):
    """The complete, durable copy of a task's log."""

    origin: LogOrigin
    first_line_at_ns: int
    last_line_at_ns: int
    retained_at_ns: int
    size_bytes: int
    """The space that it takes on disk."""


class LossReason(enum.Enum):
    """Why log lines are missing."""

    EXPIRED = "expired"
    SIZE_LIMIT = "size limit"
    DISK_PRESSURE = "disk pressure"
    ROTATED = "rotated"
    NOT_COPIED = "not copied"
    CORRUPT = "corrupt"


class LogLoss(Struct, frozen=True, kw_only=True):
    """Logs of one service that this node no longer has. Similar losses are merged."""

    owner_id: str
    service_id: ServiceId
    service_name: str
    reason: LossReason
    task_count: int
    first_revision: int
    last_revision: int
    first_line_at_ns: int
    """0 if it is unknown."""
    last_line_at_ns: int
    is_partial: bool = False
    """Whether the rest of these tasks' logs is retained."""


class LogStore(Protocol):
    """Keeps compressed logs within limits. No method blocks the event loop."""

    async def retain(
        self, origin: LogOrigin, reader: LogReader | None, last_lines: Sequence[LogLine] = ()
    ) -> None:
        """Copy a finished task's log, and delete others if the limits require it. Idempotent.

        If the copy fails or is canceled, or `reader` is None, the lines so far and `last_lines`
        are kept, and the loss is recorded; a later call copies the log again. The reader is closed.
        """

    async def record_loss(self, origin: LogOrigin, reason: LossReason) -> None:
        """Record that a task's log was not retained."""

    async def list_logs(self, owner_ids: Collection[str]) -> Sequence[RetainedLog]:
        """Return the logs of these owners, oldest first."""

    async def list_losses(self, owner_ids: Collection[str]) -> Sequence[LogLoss]:
        """Return what is known to be missing from the logs of these owners."""

    async def list_owners(self) -> Collection[str]:
        """Return the `LogOrigin.owner_id` of every log and loss."""

    async def has_log(self, task_id: TaskId) -> bool:
        """Return whether a task's log is retained."""

    async def run_search(self, work: Callable[[], T]) -> T:
        """Run a short step of a search in the thread that all searches share."""

    async def compile(self, pattern: str) -> LineMatcher:
        """Return a pattern's matcher. While the caller holds it, `open` does not compile it again.

        Raises:
            Rejected: The pattern is invalid.
        """

    async def open(
        self, task_id: TaskId, lines: LogFilter, *, tail: int | None = None, position: str = ""
    ) -> LogReader:
        """Return a reader of the matching lines, or of the last `tail` of them.

        It opens no file until it is read, and each read takes a bounded time. A chunk can therefore
        be empty although the end has not been reached. An engine's `position` is ignored.

        Raises:
            Rejected: The log is not retained, or the pattern is invalid.
        """

    async def enforce(self, retention: LogRetention) -> None:
        """Set the limits, and delete what exceeds them."""

    async def remove_owners(self, owner_ids: Collection[str]) -> None:
        """Delete the logs and losses of these owners."""

    async def reclaim(self, size_bytes: int) -> int:
        """Delete logs to relieve disk pressure, and return the number of bytes that were freed."""
