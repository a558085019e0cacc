"""What a node knows about a retained log without reading its lines."""

from __future__ import annotations

from msgspec.structs import replace

from skep.domain.base import Struct
from skep.domain.logs import LogOrigin
from skep.worker.logs.protocol import LossReason

# A file takes whole blocks of the file system, however small it is.
PAGE_BYTES = 4096


class Gap(Struct, frozen=True, kw_only=True):
    """The time range in which lines of a log are missing for one reason."""

    reason: LossReason
    first_line_at_ns: int
    last_line_at_ns: int


class Entry(Struct, frozen=True, kw_only=True):
    """The summary of a retained log."""

    origin: LogOrigin
    retained_at_ns: int
    first_line_at_ns: int
    last_line_at_ns: int
    text_bytes: int = 0
    """The length of the original text, including newlines and gaps."""
    size_bytes: int = 0
    """The space that the file takes on disk. Not stored."""
    gaps: tuple[Gap, ...] = ()
    is_first_failure: bool = False
    """Whether the task failed, and did not merely continue a crash loop."""
    quiet_ns: int | None = None
    """For a failed task, the time since the previous failure of its revision, if there was one."""

    @property
    def finished_at_ns(self) -> int:
        """When the task finished, as far as is known."""
        return self.origin.finished_at_ns or self.last_line_at_ns

    @property
    def is_interrupted(self) -> bool:
        """Whether the copy stopped before the end of the log."""
        return any(gap.reason is LossReason.NOT_COPIED for gap in self.gaps)

    def with_gap(self, reason: LossReason, first_at_ns: int, last_at_ns: int) -> Entry:
        """Return the entry with a gap, which is merged with any gap that has the same reason."""
        times = [first_at_ns, last_at_ns]
        for gap in self.gaps:
            if gap.reason is reason:
                times += gap.first_line_at_ns, gap.last_line_at_ns
        merged = Gap(reason=reason, first_line_at_ns=min(times), last_line_at_ns=max(times))
        return replace(self, gaps=(*(gap for gap in self.gaps if gap.reason is not reason), merged))

    def with_file_size(self, length: int) -> Entry:
        """Return the entry with the space that a file of this length takes."""
        return replace(self, size_bytes=-(-length // PAGE_BYTES) * PAGE_BYTES)
