"""Sequential tests for whether a canary has more bad requests than the stable revision.

A request is bad if it fails or, in the latency tests, if it exceeds a bound. If the canary serves a
fraction w of all requests, and its requests are r times as likely to be bad, then a bad request is
the canary's with probability rw / (rw + 1 - w). The baseline rate is not part of this expression,
so an outage that affects both revisions is not evidence against the canary.

Each test is a CUSUM (E. S. Page, "Continuous Inspection Schemes", 1954) of the log-likelihood ratio
between an unacceptable r and the tolerated r. The requests of one client are not independent, and a
cookie keeps them in one bucket. Each test is therefore repeated with each of the canary's buckets
omitted, and the weakest result counts.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryEvidence
from skep.domain.spec.canary import BUCKETS

TOLERATED_RATIO = 1.5
# The first ratio detects moderate regressions, and the second detects severe ones quickly.
UNACCEPTABLE_RATIOS = (4.0, 30.0)
LIMIT = math.log(200)
"""The score at which a regression is 200 times as likely as none to have caused the requests."""
# Users do not notice differences among faster responses.
_FIRST_BOUND = LATENCY_BOUNDS_S.index(0.1)
CRITERIA = (None, *range(_FIRST_BOUND, len(LATENCY_BOUNDS_S)))
"""What makes a request bad: None for an error, or else the index of a latency bound."""
# The canary's fraction is measured over the current interval and this many earlier requests.
# Clients differ too much in their activity to rely on the configured share.
WINDOW_REQUESTS = 100
_NO_SCORES = (0.0,) * (len(CRITERIA) * len(UNACCEPTABLE_RATIOS))


class Suspicion(NamedTuple):
    """The highest score, and its entry of `CRITERIA`."""

    score: float
    criterion: int | None


def start_share(
    evidence: Sequence[CanaryEvidence], buckets: Sequence[int]
) -> tuple[CanaryEvidence, ...]:
    """Return the evidence for a canary that now has `buckets`.

    Scores carry over. The measured fraction restarts from one request per bucket.
    """
    earlier = {entry.omitted_bucket: entry for entry in evidence}
    whole = earlier.get(None, CanaryEvidence())
    return tuple(
        replace(
            earlier.get(bucket, whole),
            omitted_bucket=bucket,
            recent_canary=float(len(buckets) - (bucket is not None)),
            recent_stable=float(BUCKETS - len(buckets)),
        )
        # Omitting the only bucket would leave nothing to judge.
        for bucket in (None, *(buckets if len(buckets) > 1 else ()))
    )


def add_interval(
    evidence: Iterable[CanaryEvidence],
    canary: Iterable[BucketCounts],
    stable: Iterable[BucketCounts],
    *,
    judge_latency: bool,
) -> tuple[CanaryEvidence, ...]:
    """Return the evidence after adding the requests that both revisions had in one interval."""
    width = 1 + (len(CRITERIA) if judge_latency else 1)
    by_bucket: dict[int | None, Sequence[int]] = {}
    for counts in canary:
        row = _count_bad(counts, _FIRST_BOUND)[:width]
        by_bucket[counts.bucket] = sum_columns((by_bucket.get(counts.bucket, ()), row))
    zeros = (0,) * width
    whole = sum_columns((zeros, *by_bucket.values()))
    # The stable revision is held to the next lower bound, which tolerates twice its latency.
    baseline = sum_columns((zeros, *(_count_bad(c, _FIRST_BOUND - 1)[:width] for c in stable)))
    updated = []
    for entry in evidence:
        omitted = by_bucket.get(entry.omitted_bucket)
        subset = [a - b for a, b in zip(whole, omitted, strict=True)] if omitted else whole
        updated.append(_update(entry, subset, baseline))
    return tuple(updated)


def find_suspicion(evidence: Sequence[CanaryEvidence]) -> Suspicion:
    """Return the highest score that all entries reach. Errors take precedence at the limit."""
    if not evidence or not all(entry.scores for entry in evidence):
        return Suspicion(0.0, None)
    size = len(UNACCEPTABLE_RATIOS)
    suspicions = [
        Suspicion(min(max(entry.scores[start : start + size]) for entry in evidence), criterion)
        for start, criterion in zip(itertools.count(0, size), CRITERIA)
    ]
    if suspicions[0].score >= LIMIT:
        return suspicions[0]
    return max(reversed(suspicions), key=lambda suspicion: suspicion.score)


def sum_columns(rows: Iterable[Sequence[int]]) -> tuple[int, ...]:
    """Add rows of counts. Shorter rows are padded with zeros."""
    return tuple(map(sum, itertools.zip_longest(*rows, fillvalue=0)))


def _count_bad(counts: BucketCounts, first_bound: int) -> list[int]:
    """Return the number of requests, of errors, and of requests above each bound from the first."""
    slower = list(itertools.accumulate(reversed(counts.latencies[first_bound + 1 :])))
    return [counts.requests, counts.errors, *reversed(slower)]


def _update(entry: CanaryEvidence, canary: Sequence[int], stable: Sequence[int]) -> CanaryEvidence:
    decay = min(1.0, WINDOW_REQUESTS / (entry.recent_canary + entry.recent_stable))
    recent_canary = entry.recent_canary * decay + canary[0]
    recent_stable = entry.recent_stable * decay + stable[0]
    scores = list(entry.scores or _NO_SCORES)
    for offset, ratio in enumerate(UNACCEPTABLE_RATIOS):
        # The log-likelihood ratios of one bad request of each revision.
        stable_weight = math.log(
            (TOLERATED_RATIO * recent_canary + recent_stable)
            / (ratio * recent_canary + recent_stable)
        )
        canary_weight = stable_weight + math.log(ratio / TOLERATED_RATIO)
        for column in range(1, len(canary)):
            if canary[column] or stable[column]:
                index = (column - 1) * len(UNACCEPTABLE_RATIOS) + offset
                change = canary[column] * canary_weight + stable[column] * stable_weight
                scores[index] = max(0.0, scores[index] + change)
    return CanaryEvidence(
        omitted_bucket=entry.omitted_bucket,
        recent_canary=recent_canary,
        recent_stable=recent_stable,
        scores=tuple(scores) if any(scores) else (),
    )
