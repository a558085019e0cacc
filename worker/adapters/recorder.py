"""Reports usage samples of the node and its tasks to the managers' time-series store.

Samples that cannot be delivered are buffered for an hour and sent later.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from skep.domain.base import SECOND_NS
from skep.domain.messages.history import (
    REPORT_SAMPLES_LIMIT,
    REQUEST_SUBJECTS,
    STEP_S,
    HistoryReport,
    HistoryReportResponse,
    PackedBatch,
    Sample,
    SampleBatch,
)
from skep.domain.metric_accounts import interleave
from skep.domain.samples import count_samples, pack_batch, unpack_batch
from skep.errors import CallError
from skep.runtime.env import Env
from skep.worker.images.managers import ManagerClient

log = logging.getLogger(__name__)

REPORT = "History/ReportHistory"
MAX_BUFFERED_BATCHES = 3600 // STEP_S
# Reporting each sample separately would cost more than collecting it.
MIN_BATCHES_PER_REPORT = 2
# Limits the size of a report when catching up after a manager outage.
MAX_BATCHES_PER_REPORT = 60
READINGS_LIMIT = REPORT_SAMPLES_LIMIT // MIN_BATCHES_PER_REPORT


class Recorder:
    """Periodically collects and reports usage samples.

    `read` returns the usage since its previous call, and may raise OSError or ValueError.
    """

    def __init__(
        self, env: Env, managers: ManagerClient, read: Callable[[], Awaitable[tuple[Sample, ...]]]
    ) -> None:
        self._env = env
        self._managers = managers
        self._read = read
        self._batches: deque[PackedBatch] = deque(maxlen=MAX_BUFFERED_BATCHES)

    async def run(self) -> None:
        """Collect and report samples every `STEP_S` seconds, aligned to the wall clock."""
        report: asyncio.Task[None] | None = None
        while True:
            offset_s = self._env.wall() % (STEP_S * SECOND_NS) / SECOND_NS
            await self._env.clock.sleep(STEP_S - offset_s)
            try:
                samples = await self._read()
            except (OSError, ValueError) as error:
                log.warning("history read=no why=%s", error)
                continue
            at_s = self._env.wall() // SECOND_NS // STEP_S * STEP_S
            if samples:
                batch = SampleBatch(at_s=at_s, samples=select_samples(samples))
                self._batches.append(pack_batch(batch))
            # Request metrics are not held back, because users watch them during a release.
            has_routes = any(sample.subject in REQUEST_SUBJECTS for sample in samples)
            is_due = has_routes or len(self._batches) >= MIN_BATCHES_PER_REPORT
            # Sampling continues while a report waits for unresponsive managers.
            if is_due and (report is None or report.done()):
                report = self._env.spawn("history/report", self._report())

    async def _report(self) -> None:
        batches = select_batch(self._batches)
        try:
            if not (await self._send(packed_batches=batches)).accepts_packed:
                await self._send(batches=tuple(map(unpack_batch, batches)))
        except CallError as error:
            log.debug("history reported=no why=%s", error)
            return
        for batch in batches:
            # The oldest batches may have been evicted during the call.
            if self._batches and self._batches[0] is batch:
                self._batches.popleft()

    async def _send(
        self, batches: tuple[SampleBatch, ...] = (), packed_batches: tuple[PackedBatch, ...] = ()
    ) -> HistoryReportResponse:
        now_s = self._env.wall() // SECOND_NS
        report = HistoryReport(now_s=now_s, batches=batches, packed_batches=packed_batches)
        return await self._managers.call(REPORT, report, HistoryReportResponse)


def select_samples(samples: tuple[Sample, ...]) -> tuple[Sample, ...]:
    """Return as many samples as fit in a batch, dropping those of the most numerous kinds.

    netproxy has already ordered request samples by account. Other samples are shared by service.
    """
    if len(samples) <= READINGS_LIMIT:
        return samples
    requests = [sample for sample in samples if sample.subject in REQUEST_SUBJECTS]
    others = (sample for sample in samples if sample.subject not in REQUEST_SUBJECTS)
    ordered = (*interleave(others, lambda sample: sample.service), *requests)
    return tuple(interleave(ordered, lambda sample: sample.subject)[:READINGS_LIMIT])


def select_batch(moments: Iterable[PackedBatch]) -> tuple[PackedBatch, ...]:
    """Return as many of the oldest sample batches as fit in one report."""
    first = tuple(itertools.islice(moments, MAX_BATCHES_PER_REPORT))
    totals = itertools.accumulate(map(count_samples, first))
    return first[: sum(total <= REPORT_SAMPLES_LIMIT for total in totals)]
