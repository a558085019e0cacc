"""Limits on the time and memory that managers spend on one node's reports."""

from __future__ import annotations

import pytest

from skep.api import codec
from skep.domain.messages.history import (
    MEASURES,
    REPORT_SAMPLES_LIMIT,
    FollowHistoryRequest,
    HistoryReport,
    PackedBatch,
    Sample,
    SampleBatch,
    Subject,
)
from skep.domain.samples import pack_batch, split_samples, unpack_batch
from skep.manager.cluster.timeseries.core import minutes
from skep.manager.cluster.timeseries.core.backlog import Backlog
from skep.manager.cluster.timeseries.core.minutes import (
    MINUTE_S,
    SERIES_LIMITS,
    SERIES_PERIOD_S,
    Block,
    MinuteBuffer,
)
from skep.manager.cluster.timeseries.service import _normalize_batches
from skep.worker.adapters.recorder import READINGS_LIMIT, select_batch, select_samples

VALUES = (0.0,) * len(MEASURES[Subject.HOST])


def hosts(at_s: int, count: int, prefix: str = "", service: str = "") -> PackedBatch:
    names = (f"{prefix}{number}" for number in range(count))
    samples = (
        Sample(subject=Subject.HOST, values=VALUES, service=service, name=name) for name in names
    )
    return pack_batch(SampleBatch(at_s=at_s, samples=tuple(samples)))


def count_samples(batches: tuple[PackedBatch, ...]) -> int:
    return sum(len(split_samples(batch)) for batch in batches)


def count_series(blocks: list[Block]) -> int:
    return sum(len(block.layout.spans) for block in blocks)


@pytest.mark.slow
def test_long_report_is_truncated_and_agents_stay_below_the_limit() -> None:
    batches = (hosts(0, 3000),) * 5

    def receive(report: HistoryReport) -> tuple[PackedBatch, ...]:
        return _normalize_batches(codec.decode(HistoryReport, codec.encode(report)), 0)

    unpacked = HistoryReport(now_s=0, batches=tuple(map(unpack_batch, batches)))
    assert count_samples(receive(unpacked)) == REPORT_SAMPLES_LIMIT
    assert receive(HistoryReport(now_s=0, packed_batches=batches)) == batches[:3]
    assert select_batch(batches) == batches[:3]


def test_a_node_has_a_limited_number_of_series_per_period() -> None:
    buffer, limit = MinuteBuffer(), SERIES_LIMITS[Subject.HOST]
    assert count_samples(buffer.ingest("n1", [hosts(0, limit + 1)])) == limit
    assert count_series(buffer.pop_complete(2 * MINUTE_S)) == limit
    assert count_samples(buffer.ingest("n1", [hosts(120, 5, "new"), hosts(120, 3)])) == 3
    assert count_samples(buffer.ingest("n2", [hosts(120, 5, "new")])) == 5
    buffer.pop_complete(SERIES_PERIOD_S)
    assert count_samples(buffer.ingest("n1", [hosts(SERIES_PERIOD_S, 5, "new")])) == 5


def test_an_account_leaves_series_for_the_others() -> None:
    buffer, limit = MinuteBuffer(lambda service: service), SERIES_LIMITS[Subject.HOST]
    assert count_samples(buffer.ingest("n1", [hosts(0, limit, service="dora")])) == limit // 2
    assert count_samples(buffer.ingest("n1", [hosts(0, limit, service="eve")])) == limit // 4
    assert count_samples(buffer.ingest("n1", [hosts(0, limit)])) == limit // 4


def test_the_ports_of_one_service_do_not_displace_other_samples() -> None:
    ports = [Sample(subject=Subject.PORT, values=(), service="dora")] * READINGS_LIMIT
    others = (
        Sample(subject=Subject.PORT, values=(), service="eve"),
        *unpack_batch(hosts(0, 3)).samples,
    )
    selected = select_samples((*ports, *others))
    assert len(selected) == READINGS_LIMIT
    assert {*others} <= {*selected}


def test_a_node_has_a_limited_number_of_minutes_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(minutes, "MINUTES_LIMIT", 25)
    buffer, batches = MinuteBuffer(), [hosts(minute * MINUTE_S, 10) for minute in range(5)]
    for _ in range(2):
        buffer.ingest("n1", batches)
        assert count_series(buffer.pop_complete(10 * MINUTE_S)) == 25


def test_reports_with_tiny_samples_are_replicated_in_small_batches() -> None:
    backlog = Backlog("m1")
    for _ in range(5):
        backlog.add("n1", (hosts(0, 1),) * 5000, 0.0)
    response = backlog.respond(FollowHistoryRequest())
    assert (len(response.reports), response.has_more) == (1, True)
