"""Sequential tests for whether a canary has more bad requests than the stable revision.

A request is bad if it fails or, in the latency tests, if it exceeds a bound. If the canary serves a
fraction w of all requests, and its requests are r times as likely to be bad, then a bad request is
the canary's with probability rw / (rw + 1 - w). The baseline rate is not part of this expression,
so an outage that affects both revisions is not evidence against the canary.

Each test is a CUSUM (E. S. Page, "Continuous Inspection Schemes", 1954) of the log-likelihood ratio
between an unacceptable r and the tolerated r. That ratio assumes independent requests, and there
are two reasons why they are not:

- A cookie keeps the requests of one client in one bucket. Each test is therefore repeated with each
  of the canary's buckets omitted, and the weakest result counts.
- One backlog delays or fails many consecutive requests. Each test therefore has a **confirmed**
  score, which grows only at a limited rate, so that a regression must outlast a backlog. Its
  **raw** score has no such limit. It cannot fail a release, but it delays the promotion.

`bench.canary` measures the effect of the constants on servers with queues.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.messages.livemetrics import SLOW_S, BucketCounts
from skep.domain.rows.analysis import CanaryEvidence, EvidenceWindow
from skep.domain.spec.canary import BUCKETS

TOLERATED_RATIO = 1.5
# The first ratio detects moderate regressions, and the second detects severe ones quickly.
UNACCEPTABLE_RATIOS = (4.0, 30.0)
LIMIT = math.log(200)
"""The score at which a regression is 200 times as likely as none to have caused the requests."""
CRITERIA = (None, *range(LATENCY_BOUNDS_S.index(0.025), len(LATENCY_BOUNDS_S)))
"""What makes a request bad: None for an error, or else the index of a latency bound."""
# Users hardly notice differences below this bound, so the tests tolerate more.
_NOTICEABLE_BOUND = LATENCY_BOUNDS_S.index(0.1)
_SLOW_BOUND = LATENCY_BOUNDS_S.index(SLOW_S)
# The canary's fraction is measured over the current interval and this many earlier requests.
# Clients differ too much in their activity to rely on the configured share.
WINDOW_REQUESTS = 100
# The minimum time to confirm a regression at a share of 10%. Errors may come from a backlog if as
# many requests are slow.
ERRORS_S, LATENCY_S, BACKLOG_ERRORS_S = 11.0, 25.0, 30.0
# Below this rate, a backlog has few requests, so the scores grow faster and do not recover.
_MIN_QUEUEING_PER_S = 1.5
# In an interval without bad requests, each request of the canary lowers a score by this much, so
# that separate backlogs do not add up. The limits keep intermittent failures from being forgiven.
_RECOVERY, _MAX_RAW_RECOVERY, _MAX_RECOVERY_FRACTION = 0.01, 0.4, 0.25
# One backlog of the stable revision must not erase the evidence of a regression.
_MAX_DECLINE_FACTOR, _MAX_RAW_DECLINE = 2.0, LIMIT / 4
# For each criterion and ratio, there is a confirmed score and then a raw score.
_SCORES_PER_CRITERION = 2 * len(UNACCEPTABLE_RATIOS)
_NO_SCORES = (0.0,) * (len(CRITERIA) * _SCORES_PER_CRITERION)


class Exposure(NamedTuple):
    """The circumstances of an interval's requests."""

    end_ns: int
    """When the interval ended, as in `CanaryAnalysis.observed_ns`."""
    span_ns: int
    task_ratio: float = 0.0
    """The number of stable tasks that got traffic for each canary task, or 0 if it is unknown."""


class Suspicion(NamedTuple):
    """The highest score, its entry of `CRITERIA`, and the requests that produced it."""

    score: float
    criterion: int | None
    window: EvidenceWindow | None = None


class _Sample(NamedTuple):
    """The requests that one revision completed in an interval."""

    known: int
    """The requests with a known result."""
    errors: int
    slow_failures: int
    slower: Sequence[int]
    """The number of requests with a latency, and then of those above each bound."""


def start_share(
    evidence: Sequence[CanaryEvidence], buckets: Sequence[int]
) -> tuple[CanaryEvidence, ...]:
    """Return the evidence for a canary that now has `buckets`.

    Scores carry over. The measured fraction restarts from one request per bucket.
    """
    earlier = {entry.omitted_bucket: entry for entry in evidence}
    whole, entries = earlier.get(None, CanaryEvidence()), []
    # Omitting the only bucket would leave nothing to judge.
    for bucket in (None, *(buckets if len(buckets) > 1 else ())):
        recent = (float(len(buckets) - (bucket is not None)), float(BUCKETS - len(buckets)))
        entries.append(
            CanaryEvidence(
                omitted_bucket=bucket,
                recent_known=recent,
                recent_timed=recent,
                scores=earlier.get(bucket, whole).scores,
                windows=whole.windows if bucket is None else (),
            )
        )
    return tuple(entries)


def add_interval(
    evidence: Iterable[CanaryEvidence],
    canary: Iterable[BucketCounts],
    stable: Iterable[BucketCounts],
    exposure: Exposure,
    *,
    judge_latency: bool,
) -> tuple[CanaryEvidence, ...]:
    """Return the evidence after adding the requests that both revisions had in one interval."""
    by_bucket: dict[int | None, Sequence[int]] = {}
    for counts in canary:
        by_bucket[counts.bucket] = _add_up((counts,), by_bucket.get(counts.bucket, ()))
    whole, baseline = sum_columns((_add_up(()), *by_bucket.values())), _to_sample(_add_up(stable))
    updated = []
    for entry in evidence:
        omitted = by_bucket.get(entry.omitted_bucket)
        subset = [a - b for a, b in zip(whole, omitted, strict=True)] if omitted else whole
        sample = _to_sample(subset)
        changed = _update(entry, sample, baseline, exposure, judge_latency)
        if entry.omitted_bucket is None:
            windows = _extend_windows(changed, sample, baseline, exposure, judge_latency)
            changed = replace(changed, windows=tuple(windows))
        updated.append(changed)
    return tuple(updated)


def find_suspicion(evidence: Sequence[CanaryEvidence], *, include_raw: bool = False) -> Suspicion:
    """Return the highest score that all entries reach. Errors take precedence at the limit."""
    if not evidence or not all(entry.scores for entry in evidence):
        return Suspicion(0.0, None)
    size, stride = _SCORES_PER_CRITERION, 1 if include_raw else 2
    starts = range(0, len(_NO_SCORES), size)
    weakest = [min(max(e.scores[at : at + size : stride]) for e in evidence) for at in starts]
    column = (
        0 if weakest[0] >= LIMIT else max(reversed(range(len(starts))), key=weakest.__getitem__)
    )
    tests = range(starts[column], starts[column] + size, stride)
    test = max(tests, key=evidence[0].scores.__getitem__)
    window = next((window for window in evidence[0].windows if window.test == test), None)
    return Suspicion(weakest[column], CRITERIA[column], window)


def is_short_of(count: int, expected: float) -> bool:
    """Return whether `count` is at least a fifth below `expected`, and unlikely to be by chance."""
    return count < min(0.8 * expected, expected - 3 * math.sqrt(expected))


def sum_columns(rows: Iterable[Sequence[int]]) -> tuple[int, ...]:
    """Add rows of counts. Shorter rows are padded with zeros."""
    return tuple(map(sum, itertools.zip_longest(*rows, fillvalue=0)))


def _add_up(buckets: Iterable[BucketCounts], start: Sequence[int] = ()) -> tuple[int, ...]:
    rows = ((c.requests - c.unknown, c.errors, c.slow_failures, *c.latencies) for c in buckets)
    return sum_columns((start or (0,) * (len(LATENCY_BOUNDS_S) + 4), *rows))


def _to_sample(row: Sequence[int]) -> _Sample:
    return _Sample(row[0], row[1], row[2], list(itertools.accumulate(reversed(row[3:])))[::-1])


def _update(
    entry: CanaryEvidence, canary: _Sample, stable: _Sample, exposure: Exposure, judge_latency: bool
) -> CanaryEvidence:
    known = _add_recent(entry.recent_known, canary.known, stable.known)
    timed = _add_recent(entry.recent_timed, canary.slower[0], stable.slower[0])
    doublings = _count_load_doublings(known, exposure.task_ratio)
    # The larger its share, the more often the canary has several backlogs in a row by chance.
    patience = 0.75 + 2.5 * min(max(known[0] / sum(known), 0.1), 0.5)
    span_s = exposure.span_ns / SECOND_NS
    sparsity = max(_MIN_QUEUEING_PER_S * span_s / max(canary.known + stable.known, 1), 1.0)
    growth, recovery = LIMIT * span_s * sparsity / patience, _RECOVERY if sparsity == 1 else 0.0
    scores = list(entry.scores or _NO_SCORES)
    if canary.errors and canary.slow_failures + canary.slower[_SLOW_BOUND + 1] >= canary.errors:
        test = _Test(_weigh(known[0] * 2**doublings, known[1]), growth / BACKLOG_ERRORS_S, recovery)
    else:
        test = _Test(_weigh(*known), growth / ERRORS_S, recovery)
    test.add(scores, 0, canary.known, canary.errors, stable.errors)
    # A stable revision that fails every request has no latency to compare with.
    if judge_latency and (stable.slower[0] or not stable.known):
        test = _Test(_weigh(*timed), growth / LATENCY_S, recovery)
        for column, bound in enumerate(CRITERIA):
            if bound is not None:
                # Each lower bound for the stable revision about doubles the tolerated latency.
                lower = max(bound - 1 - (bound < _NOTICEABLE_BOUND) - doublings, -1)
                slow = canary.slower[bound + 1], stable.slower[lower + 1]
                test.add(scores, column, canary.slower[0], *slow)
    return CanaryEvidence(
        omitted_bucket=entry.omitted_bucket,
        recent_known=known,
        recent_timed=timed,
        scores=tuple(scores) if any(scores) else (),
        windows=entry.windows,
    )


def _add_recent(recent: tuple[float, ...], canary: int, stable: int) -> tuple[float, float]:
    decay = min(1.0, WINDOW_REQUESTS / sum(recent))
    return recent[0] * decay + canary, recent[1] * decay + stable


def _count_load_doublings(recent: tuple[float, float], task_ratio: float) -> int:
    """Return how often the load of a stable task must double to approach that of a canary task.

    Whole tasks cannot match every share, tasks can be lost, and some clients are busier. If the
    service can handle its load, a task with n times the load has at most about n times the latency.
    """
    ratio = task_ratio * recent[0] / max(recent[1], 1.0)
    return int(math.log2(max(ratio, 1.0)))


def _weigh(canary: float, stable: float) -> list[tuple[float, float]]:
    """Return each ratio's log-likelihood ratios for one bad request of each revision."""
    weights = []
    for ratio in UNACCEPTABLE_RATIOS:
        weight = math.log((TOLERATED_RATIO * canary + stable) / (ratio * canary + stable))
        weights.append((weight + math.log(ratio / TOLERATED_RATIO), weight))
    return weights


class _Test(NamedTuple):
    """How an interval changes the scores of a criterion."""

    weights: Sequence[tuple[float, float]]
    max_growth: float
    recovery: float

    def add(self, scores: list[float], column: int, total: int, bad: int, stable_bad: int) -> None:
        """Update `scores`, given that `bad` of the canary's `total` requests were bad."""
        index, recovery = column * _SCORES_PER_CRITERION, 0.0 if bad else self.recovery * total
        for canary_weight, stable_weight in self.weights:
            confirmed, raw = scores[index], scores[index + 1]
            if bad or stable_bad or confirmed > 0 or raw:
                change = bad * canary_weight + stable_bad * stable_weight
                confirmed -= min(
                    recovery, _MAX_RECOVERY_FRACTION * self.max_growth, max(confirmed, 0.0)
                )
                # A negative score is a credit: the stable revision has had such backlogs too.
                limited = min(max(change, -_MAX_DECLINE_FACTOR * self.max_growth), self.max_growth)
                scores[index] = max(confirmed + limited, -LIMIT)
                raw += max(change, -_MAX_RAW_DECLINE) - min(recovery, _MAX_RAW_RECOVERY)
                scores[index + 1] = min(max(raw, 0.0), LIMIT)
            index += 2


def _extend_windows(
    entry: CanaryEvidence, canary: _Sample, stable: _Sample, exposure: Exposure, judge_latency: bool
) -> Iterator[EvidenceWindow]:
    """Yield, for each positive score, the requests since it became positive."""
    earlier = {window.test: window for window in entry.windows}
    for test, score in enumerate(entry.scores):
        if score <= 0:
            continue
        start_ns = exposure.end_ns - exposure.span_ns
        window = earlier.get(test) or EvidenceWindow(test=test, since_ns=start_ns)
        bound = CRITERIA[test // _SCORES_PER_CRITERION]
        if bound is not None and not judge_latency:
            yield window
            continue
        (total, bad), (stable_total, stable_bad) = (
            (s.known, s.errors) if bound is None else (s.slower[0], s.slower[bound + 1])
            for s in (canary, stable)
        )
        yield EvidenceWindow(
            test=test,
            since_ns=window.since_ns,
            canary_requests=window.canary_requests + total,
            canary_bad=window.canary_bad + bad,
            stable_requests=window.stable_requests + stable_total,
            stable_bad=window.stable_bad + stable_bad,
        )
