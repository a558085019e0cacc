"""Reports readings of the node and its tasks to managers, for the history.

What managers don't get at present is kept for an hour, and reported later.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from skep.domain.base import SECOND_NS
from skep.domain.messages.history import (
    REPORT_READINGS_LIMIT,
    STEP_S,
    HistoryReport,
    HistoryReportResponse,
    Moment,
    Reading,
)
from skep.errors import CallError
from skep.runtime.env import Env
from skep.worker.images.managers import ManagerCalls

log = logging.getLogger(__name__)

REPORT = "History/Report"
MOMENTS_KEPT = 3600 // STEP_S
# To report each reading by itself would take longer than to take it.
MOMENTS_AT_ONCE = 2
# After a time without managers.
LONGEST_REPORT = 60
READINGS_LIMIT = REPORT_READINGS_LIMIT // MOMENTS_AT_ONCE


class Recorder:
    """See the module. `read` returns the use since its last call, and raises OSError or
    ValueError."""

    def __init__(
        self, env: Env, managers: ManagerCalls, read: Callable[[], Awaitable[tuple[Reading, ...]]]
    ) -> None:
        self._env = env
        self._managers = managers
        self._read = read
        self._moments: deque[Moment] = deque(maxlen=MOMENTS_KEPT)

    async def run(self) -> None:
        """Take readings at multiples of `STEP_S`, and report them."""
        report: asyncio.Task[None] | None = None
        while True:
            late_s = self._env.wall() % (STEP_S * SECOND_NS) / SECOND_NS
            await self._env.clock.sleep(STEP_S - late_s)
            try:
                found = await self._read()
            except (OSError, ValueError) as error:
                log.warning("history read=no why=%s", error)
                continue
            at_s = self._env.wall() // SECOND_NS // STEP_S * STEP_S
            if found:
                self._moments.append(Moment(at_s=at_s, readings=found[:READINGS_LIMIT]))
            # Readings go on while a report waits for managers that don't answer.
            if len(self._moments) >= MOMENTS_AT_ONCE and (report is None or report.done()):
                report = self._env.spawn("history/report", self._report())

    async def _report(self) -> None:
        moments = select_batch(self._moments)
        report = HistoryReport(now_s=self._env.wall() // SECOND_NS, moments=moments)
        try:
            await self._managers.call(REPORT, report, HistoryReportResponse)
        except CallError as error:
            log.debug("history reported=no why=%s", error)
            return
        for moment in moments:
            # The oldest may have made room for new ones meanwhile.
            if self._moments and self._moments[0] is moment:
                self._moments.popleft()


def select_batch(moments: Iterable[Moment]) -> tuple[Moment, ...]:
    """Return as many of the first moments as fit in one report."""
    first = tuple(itertools.islice(moments, LONGEST_REPORT))
    totals = itertools.accumulate(len(moment.readings) for moment in first)
    return first[: sum(total <= REPORT_READINGS_LIMIT for total in totals)]
