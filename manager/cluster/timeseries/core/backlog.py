"""A buffer of recent node reports, used to replicate them to the other managers.

The manager that first receives a report assigns its source and sequence number. Each manager polls
all others for the reports after its own positions, so it receives each report once, even across
leader changes.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator

from skep.domain.base import decoder, encode, replace
from skep.domain.messages.history import (
    FollowHistoryRequest,
    FollowHistoryResponse,
    HistoryPosition,
    HistoryReport,
    PackedBatch,
    PackedReport,
)
from skep.domain.samples import count_samples, pack_batch, unpack_batch

# A manager that is offline for longer has a gap in its data.
RETENTION_S = 600.0
# At about 50 bytes per sample, this holds ten minutes of 2,500 tasks, or 15 s of 100,000.
MAX_BYTES = 16 * 1024 * 1024
# At most 8,000 samples. A manager is blocked while it applies a response.
RESPONSE_BYTES = 400 * 1024
# Samples with short names and empty batches count as this size, because they take as long to apply.
MIN_SAMPLE_BYTES = 50
# Each new leader creates a source. This limit is far above the number of sources that can have
# retained reports.
SOURCES_LIMIT = 100

_decode = decoder(HistoryReport)


class Backlog:
    """Recent reports, by source.

    `source` must be unique to this process. Times are monotonic, in seconds.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._positions: dict[str, int] = {}
        self._reports: dict[str, deque[PackedReport]] = {}
        # The time at which each report was added, and its source, oldest first.
        self._added: deque[tuple[float, str]] = deque()
        self.size_bytes = 0

    def add(self, node: str, batches: tuple[PackedBatch, ...], now: float) -> None:
        """Add a report received directly from its node."""
        number = self._positions.get(self._source, 0) + 1
        report = PackedReport(
            source=self._source, number=number, node=node, data=b"", batches=batches
        )
        self._append(report, now)

    def request(self) -> FollowHistoryRequest:
        """Return a request for the reports that this manager is missing."""
        positions = self._positions.items()
        return FollowHistoryRequest(
            positions=tuple(HistoryPosition(source=source, number=n) for source, n in positions),
            accepts_packed=True,
        )

    def respond(self, request: FollowHistoryRequest) -> FollowHistoryResponse:
        """Return the reports that another manager is missing, up to about `RESPONSE_BYTES`."""
        reports, size_bytes = list[PackedReport](), 0
        for report in self._after(
            {position.source: position.number for position in request.positions}
        ):
            if size_bytes >= RESPONSE_BYTES:
                return FollowHistoryResponse(reports=tuple(reports), has_more=True)
            reports.append(report if request.accepts_packed else _to_old_format(report))
            size_bytes += _measure(report)
        return FollowHistoryResponse(reports=tuple(reports))

    def merge(self, response: FollowHistoryResponse, now: float) -> list[PackedReport]:
        """Add another manager's reports, and return the new ones."""
        new = []
        for packed in response.reports:
            if packed.number > self._positions.get(packed.source, 0):
                new.append(_from_old_format(packed) if packed.data else packed)
                self._append(new[-1], now)
        return new

    def _after(self, positions: dict[str, int]) -> Iterator[PackedReport]:
        for source, reports in self._reports.items():
            position, newer = positions.get(source, 0), []
            for report in reversed(reports):
                if report.number <= position:
                    break
                newer.append(report)
            yield from reversed(newer)

    def _append(self, report: PackedReport, now: float) -> None:
        # Move the source to the end, so that the least recently active source is evicted first.
        self._positions.pop(report.source, None)
        self._positions[report.source] = report.number
        if len(self._positions) > SOURCES_LIMIT:
            del self._positions[
                next(candidate for candidate in self._positions if candidate != self._source)
            ]
        self._reports.setdefault(report.source, deque()).append(report)
        self._added.append((now, report.source))
        self.size_bytes += _measure(report)
        while self._added and (
            self.size_bytes > MAX_BYTES or self._added[0][0] < now - RETENTION_S
        ):
            _, source = self._added.popleft()
            self.size_bytes -= _measure(self._reports[source].popleft())
            if not self._reports[source]:
                del self._reports[source]


def _measure(report: PackedReport) -> int:
    """Return the size of a report for the limits, in bytes."""
    return MIN_SAMPLE_BYTES + sum(
        max(len(batch.series) + len(batch.values), (1 + count_samples(batch)) * MIN_SAMPLE_BYTES)
        for batch in report.batches
    )


def _to_old_format(report: PackedReport) -> PackedReport:
    """Convert a report for a 0.4.0 manager, which does not use its `now_s`."""
    unpacked = HistoryReport(now_s=0, batches=tuple(map(unpack_batch, report.batches)))
    return replace(report, batches=(), data=zlib.compress(encode(unpacked), 1))


def _from_old_format(report: PackedReport) -> PackedReport:
    batches = _decode(zlib.decompress(report.data)).batches
    return replace(report, batches=tuple(map(pack_batch, batches)), data=b"")
