"""The result of a suite, as read from its JUnit XML report, and the summary line."""

from __future__ import annotations

import enum
import textwrap
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from tests.support.suite import UNAVAILABLE_PREFIX

# The limits that keep the summary on about two lines of a terminal.
SUMMARY_REASONS = 4
REASON_WIDTH = 60
NO_TESTS = "no tests ran"
_NO_TESTS_STATUS = 5  # The exit status of pytest.


class Outcome(enum.StrEnum):
    """How a suite ended."""

    PASSED = "passed"
    FAILED = "failed"
    NOT_RUN = "not run"


@dataclass(frozen=True)
class Result:
    """The result of one suite."""

    outcome: Outcome
    reason: str = ""
    """Why the suite failed or did not run."""
    duration_s: int = 0
    tests: int = 0
    """The number of tests, including failed and skipped tests. 0 if the suite is not pytest."""
    failed: int = 0
    skipped: Mapping[str, int] = field(default_factory=dict)
    """The number of skipped tests for each reason."""


def judge(status: int, duration_s: float, report: Path | None) -> Result:
    """Return the result of a process, given its exit status and, if it is pytest, its report."""
    try:
        tests = [*ElementTree.parse(report).iter("testcase")] if report else []
    except (FileNotFoundError, ElementTree.ParseError):
        return Result(Outcome.FAILED, f"exit status {status}, without a report", round(duration_s))
    failed = sum(any(child.tag in ("failure", "error") for child in test) for test in tests)
    skipped = Counter(_read_skip_reason(skip) for test in tests for skip in test.iter("skipped"))
    # pytest also exits with this status if every module was skipped during collection.
    if failed or status not in ((0, _NO_TESTS_STATUS) if report else (0,)):
        outcome, reason = Outcome.FAILED, f"exit status {status}"
    elif report and not tests:
        outcome, reason = Outcome.FAILED, NO_TESTS
    elif report and skipped.total() == len(tests):
        outcome, reason = Outcome.NOT_RUN, f"all tests were skipped: {'; '.join(skipped)}"
    elif unavailable := [why for why in skipped if UNAVAILABLE_PREFIX in why]:
        outcome, reason = Outcome.NOT_RUN, f"some tests were skipped: {'; '.join(unavailable)}"
    else:
        outcome, reason = Outcome.PASSED, ""
    return Result(outcome, reason, round(duration_s), len(tests), failed, dict(skipped))


def _read_skip_reason(skip: ElementTree.Element) -> str:
    reason = skip.get("message", "")
    if reason == "collection skipped":
        # For a whole module, the text is the repr of (path, line, "Skipped: REASON").
        reason = (skip.text or "").partition("Skipped: ")[2][:-2]
    elif skip.get("type") == "pytest.xfail":
        reason = f"expected failure: {reason}"
    return " ".join(reason.split()) or "no reason given"


def count_skips(results: Iterable[Result]) -> Counter[str]:
    """Return the total number of skipped tests for each reason."""
    return sum((Counter(result.skipped) for result in results), Counter())


def format_skips(skips: Counter[str]) -> str:
    """Return the number of skipped tests with the most frequent reasons."""
    frequent = skips.most_common(SUMMARY_REASONS)
    reasons = [
        f'{count} "{textwrap.shorten(reason, REASON_WIDTH, placeholder="...")}"'
        for reason, count in frequent
    ]
    if remainder := skips.total() - sum(count for _, count in frequent):
        reasons.append(f"{remainder} for the other reasons above")
    return f"{skips.total()} skipped" + (f": {', '.join(reasons)}" if reasons else "")


def format_summary(verdict: str, results: Mapping[str, Result], duration_s: float) -> str:
    """Return a line for each skip reason, followed by the summary line."""
    skips = count_skips(results.values())
    tests = sum(result.tests for result in results.values())
    failed = sum(result.failed for result in results.values())
    line = (
        f"{verdict} in {duration_s:.0f} s ({tests} tests, {failed} failed, {format_skips(skips)})"
    )
    for outcome in Outcome:
        names = [
            f"{name} ({result.reason})" if outcome is Outcome.NOT_RUN else name
            for name, result in results.items()
            if result.outcome is outcome
        ]
        if names:
            is_long = outcome is Outcome.PASSED and len(names) > SUMMARY_REASONS
            line += f"; {outcome}: " + (f"{len(names)} suites" if is_long else ", ".join(names))
    reasons = [f"{count:6} skipped: {reason}" for reason, count in skips.most_common()]
    return "\n".join([*reasons, line])
