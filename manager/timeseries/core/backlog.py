"""The recent reports of nodes, kept for managers that don't have them yet.

A report has the source and the number that the first manager gave it. Each manager asks all others
for what follows its own positions, so it gets a report once, also when the leader changes.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator

from skep.domain.base import decoder, encode
from skep.domain.messages.history import (
    FollowHistoryRequest,
    FollowHistoryResponse,
    HistoryPosition,
    HistoryReport,
    PackedReport,
)

# Managers that were away for longer miss the time between.
KEPT_S = 600.0
# A reading takes some 50 bytes: these are ten minutes of 2,500 tasks, or 15 s of 100,000.
KEPT_BYTES = 16 * 1024 * 1024
# Some thousand readings. A manager does nothing else while it applies an answer.
ANSWER_BYTES = 128 * 1024
# Repetitive reports compress so well that their packed size says little about that work.
COMPRESSION_LIMIT = 4
# Each start of a leader makes one. Far more than can have reports that are still kept.
SOURCES_LIMIT = 100

_decode = decoder(HistoryReport)


class Backlog:
    """See the module. `source` is unique to this process. Times are seconds that never jump."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._positions: dict[str, int] = {}
        self._reports: dict[str, deque[PackedReport]] = {}
        # When each report was added, and its source; the oldest first.
        self._added: deque[tuple[float, str]] = deque()
        self.size_bytes = 0

    def add(self, node: str, report: HistoryReport, now: float) -> None:
        """Keep a report that came from its node."""
        number = self._positions.get(self._source, 0) + 1
        data = zlib.compress(encode(report), 1)
        self._keep(PackedReport(source=self._source, number=number, node=node, data=data), now)

    def request(self) -> FollowHistoryRequest:
        """The request for what this manager lacks."""
        positions = self._positions.items()
        return FollowHistoryRequest(
            positions=tuple(HistoryPosition(source=source, number=n) for source, n in positions)
        )

    def answer(self, request: FollowHistoryRequest) -> FollowHistoryResponse:
        """The first `ANSWER_BYTES` of what another manager lacks."""
        found, size_bytes = list[PackedReport](), 0
        for report in self._after({each.source: each.number for each in request.positions}):
            if size_bytes >= ANSWER_BYTES:
                return FollowHistoryResponse(reports=tuple(found), has_more=True)
            found.append(report)
            unpacked_bytes = len(zlib.decompress(report.data))
            size_bytes += max(len(report.data), unpacked_bytes // COMPRESSION_LIMIT)
        return FollowHistoryResponse(reports=tuple(found))

    def copy(self, answer: FollowHistoryResponse, now: float) -> list[tuple[str, HistoryReport]]:
        """Keep the reports of another manager. Returns those that are new, with their nodes."""
        new = []
        for packed in answer.reports:
            if packed.number > self._positions.get(packed.source, 0):
                self._keep(packed, now)
                new.append((packed.node, _decode(zlib.decompress(packed.data))))
        return new

    def _after(self, positions: dict[str, int]) -> Iterator[PackedReport]:
        for source, reports in self._reports.items():
            position, newer = positions.get(source, 0), []
            for report in reversed(reports):
                if report.number <= position:
                    break
                newer.append(report)
            yield from reversed(newer)

    def _keep(self, report: PackedReport, now: float) -> None:
        # The source goes to the end: the one that has been silent longest is forgotten first.
        self._positions.pop(report.source, None)
        self._positions[report.source] = report.number
        if len(self._positions) > SOURCES_LIMIT:
            del self._positions[next(each for each in self._positions if each != self._source)]
        self._reports.setdefault(report.source, deque()).append(report)
        self._added.append((now, report.source))
        self.size_bytes += len(report.data)
        while self._added and (self.size_bytes > KEPT_BYTES or self._added[0][0] < now - KEPT_S):
            _, source = self._added.popleft()
            self.size_bytes -= len(self._reports[source].popleft().data)
            if not self._reports[source]:
                del self._reports[source]
