"""Decides from a route's recent requests whether it is failing, and since when."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from skep.domain.messages.history import STEP_S

# A route fails above one share of its requests, and recovers only below a lower one.
FAILING_RATIO, RECOVERED_RATIO = 0.05, 0.02
MIN_FAILURES = 5
# A shorter burst, such as that of a restart, is over before anyone could act.
MIN_DURATION_S = 15
# A window has at least the first number of seconds. It grows until it has the second number of
# requests, but not beyond `MAX_WINDOW_S`.
FAILING_WINDOW, RECOVERY_WINDOW = (60, 100), (30, 20)
MAX_WINDOW_S = 300
# The failures started where the share of failed requests reached this part of its current value.
ONSET_FRACTION = 0.25
# A route whose requests are all rejected has broken only if it has served this many before.
MIN_SERVED = 20
# Failures have stopped if the successes that follow them would otherwise be less likely than this.
CHANCE_LIMIT = 0.05


class Step(NamedTuple):
    """The requests that all routers completed for a route in the `STEP_S` before `at_s`."""

    at_s: int
    requests: float
    failures: float
    rejections: float = 0.0
    """The 4xx responses while nothing succeeded."""


class Failure(NamedTuple):
    """The current failures of a route."""

    ratio: float
    since_s: int
    has_stopped: bool = False
    """Whether successes have followed, although too few for a recovery."""


def build_steps(
    first_at_s: int,
    requests: Sequence[float],
    failures: Sequence[float],
    rejections: Sequence[float],
) -> list[Step]:
    """Convert rates to steps, oldest first. Times without a valid report are omitted."""
    steps = []
    for index, (total, *rates) in enumerate(zip(requests, failures, rejections, strict=True)):
        if 0 <= total < math.inf:
            failed = min(_or_zero(rates[0]), total)
            rejected = min(_or_zero(rates[1]), total - failed)
            counts = (rate * STEP_S for rate in (total, failed, rejected))
            steps.append(Step(first_at_s + index * STEP_S, *counts))
    return steps


def judge(steps: Sequence[Step], *, was_failing: bool) -> Failure | None:
    """Return a route's failures, or None if it has none or has recovered."""
    recent = _select_window(steps, RECOVERY_WINDOW)
    if _get_ratio(recent) < RECOVERED_RATIO:
        return None
    window = _select_window(steps, FAILING_WINDOW)
    if not (was_failing or _is_failing(window)):
        return None
    since_s = _find_onset(steps, _get_ratio(recent) * ONSET_FRACTION)
    ratio = _get_ratio([step for step in window if step.at_s >= since_s])
    return Failure(ratio, since_s, _has_stopped([step for step in steps if step.at_s >= since_s]))


def is_idle(steps: Sequence[Step]) -> bool:
    """Return whether a route has had no recent request by which to judge it."""
    return not any(step.requests for step in _select_window(steps, RECOVERY_WINDOW))


def judge_rejections(steps: Sequence[Step], *, was_failing: bool) -> Failure | None:
    """Like `judge`, but rejections count too, provided that the route has served requests."""
    merged = [Step(step.at_s, step.requests, step.failures + step.rejections) for step in steps]
    failure = judge(merged, was_failing=was_failing)
    if failure is None or was_failing:
        return failure
    served = sum(step.requests - step.failures for step in merged if step.at_s < failure.since_s)
    is_rejecting = sum(s.rejections - s.failures for s in steps if s.at_s >= failure.since_s) > 0
    return failure if is_rejecting and served >= MIN_SERVED else None


def _is_failing(window: Sequence[Step]) -> bool:
    bad = [step for step in window if _exceeds(step, FAILING_RATIO)]
    return (
        round(sum(step.failures for step in window)) >= MIN_FAILURES
        and _get_ratio(window) >= FAILING_RATIO
        and len(bad) * STEP_S >= MIN_DURATION_S
        and bad[-1].at_s - bad[0].at_s >= MIN_DURATION_S
    )


def _has_stopped(steps: Sequence[Step]) -> bool:
    end = max((count for count, step in enumerate(steps, 1) if step.failures), default=0)
    successes = round(sum(step.requests - step.rejections for step in steps[end:]))
    ratio = _get_ratio(_select_window(steps[:end], FAILING_WINDOW))
    return (1 - ratio) ** successes < CHANCE_LIMIT


def _find_onset(steps: Sequence[Step], ratio: float) -> int:
    """Return the time of the first step above a ratio that no recovery has followed."""
    since_s, requests, is_found = steps[-1].at_s, 0.0, False
    min_s, min_requests = RECOVERY_WINDOW
    for step in reversed(steps):
        if _exceeds(step, ratio):
            since_s, requests, is_found = step.at_s, 0.0, True
            continue
        requests += step.requests
        if is_found and _is_full(since_s - step.at_s, requests, min_s, min_requests):
            break
    return since_s


def _select_window(steps: Sequence[Step], size: tuple[int, int]) -> Sequence[Step]:
    requests = 0.0
    for count, step in enumerate(reversed(steps), 1):
        requests += step.requests
        if _is_full(steps[-1].at_s - step.at_s + STEP_S, requests, *size):
            return steps[-count:]
    return steps


def _is_full(span_s: int, requests: float, min_s: int, min_requests: int) -> bool:
    return span_s >= MAX_WINDOW_S or (span_s >= min_s and requests >= min_requests)


def _exceeds(step: Step, ratio: float) -> bool:
    return step.failures > 0 and step.failures >= ratio * step.requests


def _get_ratio(steps: Sequence[Step]) -> float:
    requests = sum(step.requests for step in steps)
    return sum(step.failures for step in steps) / requests if requests else 0.0


def _or_zero(rate: float) -> float:
    return rate if rate > 0 else 0.0
