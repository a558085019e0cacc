"""Describes a stack's releases, and attributes crashes and HTTP errors to them."""

from __future__ import annotations

import math
from collections.abc import Sequence

from skep.domain.base import SECOND_NS
from skep.domain.crashes import CrashFinder, is_crash
from skep.domain.messages.history import GetHistoryResponse
from skep.domain.releases import release_identity, with_preserved_fields
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import RevisionOutcome
from skep.explain.advice import command, join, logs_command
from skep.explain.changelog import Release
from skep.explain.services import Observation
from skep.explain.text import format_duration, times

# A problem that starts later than this after a release is not attributed to it.
ONSET_NS = 3600 * SECOND_NS
# HTTP errors are attributed to a release if there are enough of them, they are a noticeable share
# of all responses, that share has multiplied, and they have not stopped.
MIN_ERRORS = 5
MIN_ERROR_RATIO = 0.01
REGRESSION_FACTOR = 4.0
RECENT_S = 300


def describe_outcome(outcome: RevisionOutcome | None) -> str:
    """Return a revision's outcome, such as "rolled back"."""
    return "" if outcome is None else outcome.value.replace("_", " ")


def describe_commit(row: StackRevision | None) -> str:
    """Return a revision's abbreviated Git commit, in the format of `git describe --dirty`."""
    if row is None or not row.git_commit:
        return ""
    return row.git_commit[:7] + ("-dirty" if row.is_dirty else "")


def author_name(row: StackRevision | Release) -> str:
    """Return the name of a revision's author, without the role.

    A request on a manager's local socket has no user, and is attributed to that manager.
    """
    role, _, name = row.author.rpartition(" ")
    return f"{role} {name[:12]}" if role == "manager" else name


def find_introduction(revisions: Sequence[StackRevision], service: Service) -> StackRevision | None:
    """Return the release that replaced another version of a service with the running version.

    Return None if it is not retained, was a rollback, or created the service.
    """
    introduction = None
    for row in revisions:
        spec = next((spec for spec in row.spec.services if spec.name == service.name), None)
        if spec is None or (introduction and introduction.predecessor != row.number):
            return None
        versions = (
            with_preserved_fields(spec, service.spec),
            with_preserved_fields(service.spec, spec),
        )
        if release_identity(versions[0]) != release_identity(versions[1]):
            return None if introduction is None or introduction.restores else introduction
        introduction = row
    return None


def find_crash_regression(
    finder: CrashFinder, service: Service, release: StackRevision
) -> Observation | None:
    """Return a finding if a service has crashed repeatedly since a release, but not before it."""
    crashes = finder.find_crashes(service)
    if len(crashes) < 2:
        return None
    crashed_before = any(
        is_crash(service.spec, task)
        and 0 < release.created_at_ns - (task.finished_at_ns or 0) < ONSET_NS
        for task in finder.get_tasks(service.id)
    )
    # Older tasks may have been deleted, but a recorded failure shows that the crashes began early.
    is_early = (crashes[0].finished_at_ns or 0) - release.created_at_ns < ONSET_NS
    if crashed_before or not (is_early or release.failure):
        return None
    message = f"{service.name} has crashed {times(len(crashes))} since {_describe(release)}"
    return _finding(finder.stack.name, service, release, message)


def find_error_regression(
    stack: str, service: Service, release: StackRevision, hosts: GetHistoryResponse
) -> Observation | None:
    """Return a finding if a service's share of failed requests rose with a release.

    `hosts` has the series of the service's hostnames.
    """
    index = (release.created_at_ns // SECOND_NS - hosts.first_at_s) // hosts.step_s
    if index <= 0:
        return None

    def count(measure: str, start: int, stop: int | None) -> float:
        series = (item for item in hosts.series if item.measure == measure)
        rates = (rate for item in series for rate in item.points[start:stop])
        return sum(rate for rate in rates if not math.isnan(rate)) * hosts.step_s

    # Skip the step in which the release started, because it covers both versions.
    steps = ONSET_NS // SECOND_NS // hosts.step_s
    before, after = (max(index - steps, 0), index), (index + 1, index + 1 + steps)
    errors, requests, old_requests = (
        count("errors", *after),
        count("requests", *after),
        count("requests", *before),
    )
    is_ongoing = count("errors", -max(RECENT_S // hosts.step_s, 2), None) > 0
    if errors < MIN_ERRORS or not requests or not old_requests or not is_ongoing:
        return None
    ratio, old_ratio = errors / requests, count("errors", *before) / old_requests
    if ratio < max(MIN_ERROR_RATIO, REGRESSION_FACTOR * old_ratio):
        return None
    message = (
        f"failed requests of {service.name} rose from {old_ratio:.1%} to {ratio:.1%} "
        f"({errors:.0f} of {requests:.0f} requests) with {_describe(release)}"
    )
    return _finding(stack, service, release, message)


def describe_watch(stack: Stack, now_ns: int) -> str:
    """Describe a stack's active watch, or return "" if there is none that can take action."""
    watch = stack.active_watch
    if watch is None or not watch.can_act:
        return ""
    return f"watching for crash loops for {format_duration(max(watch.ends_at_ns - now_ns, 0))}"


def watch_findings(stack: Stack, now_ns: int) -> list[Observation]:
    """Return the crash loops that a stack's watch is confirming, or has only reported."""
    watch = stack.watch
    if watch is None or watch.revision != stack.revision:
        return []
    findings = []
    if watch.suspect:
        delay = format_duration(max(watch.confirms_at_ns - now_ns, 0))
        message = (
            f"{watch.suspect} is in a crash loop; its failure action applies in {delay}, unless an "
            "outage explains the crashes"
        )
        findings.append(Observation(subject="watch", message=message))
    if watch.failure and watch.is_active:
        message = f"{watch.failure}; revision {watch.revision} stays deployed"
        findings.append(Observation(subject="watch", message=message))
    return findings


def _describe(release: StackRevision) -> str:
    """Return text such as 'revision 4 (by anna, commit 1a2b3c4, "Add search")'."""
    details = (
        release.author and f"by {author_name(release)}",
        release.git_commit and f"commit {describe_commit(release)}",
        release.message and f'"{release.message}"',
    )
    text = ", ".join(filter(None, details))
    return f"revision {release.number}{f' ({text})' if text else ''}"


def _finding(stack: str, service: Service, release: StackRevision, message: str) -> Observation:
    changes = command(f"skep stack diff {stack} {release.predecessor} {release.number}")
    steps = (
        "see what changed: " + changes,
        "check the logs: " + logs_command(service.name),
        "choose a revision to roll back to: " + command(f"skep stack history {stack}"),
    )
    return Observation(subject="release", message=message, advice=join(steps))
