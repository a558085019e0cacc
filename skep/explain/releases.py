"""Describes a stack's releases, and attributes crashes and HTTP errors to them."""

from __future__ import annotations

import re
from collections.abc import Sequence

from skep.domain.base import SECOND_NS
from skep.domain.crashes import CrashFinder, is_crash
from skep.domain.releases import release_identity, with_preserved_fields
from skep.domain.rows.auto_updates import IMAGE_UPDATE
from skep.domain.rows.git import GIT_DEPLOY
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import RevisionOutcome
from skep.explain.advice import command, join, logs_command
from skep.explain.changelog import Release
from skep.explain.services import Observation
from skep.explain.text import format_duration, times

# A problem that starts later than this after a release is not attributed to it.
ONSET_NS = 3600 * SECOND_NS
# The end of the author of an unattended change, such as " (GitDeploy of shop)".
_DELEGATION = re.compile(r" \((\w+) (?:of|limited to) \S+\)$")
_TRIGGERS = {GIT_DEPLOY: "Git", IMAGE_UPDATE: "image update"}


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
    role, _, name = _DELEGATION.sub("", row.author).rpartition(" ")
    return f"{role} {name[:12]}" if role == "manager" else name


def find_trigger(author: str) -> str:
    """Return what made an unattended change, such as "Git", or "" if a user made it."""
    match = _DELEGATION.search(author)
    return _TRIGGERS.get(match[1], match[1]) if match else ""


def describe_author(row: StackRevision | Release) -> str:
    """Return text such as "anna", or "anna via Git" for an unattended release."""
    return _with_trigger(author_name(row), row.author)


def format_author(author: str) -> str:
    """Like `describe_author`, but with the role, as in "deployer anna via Git"."""
    return _with_trigger(_DELEGATION.sub("", author), author)


def _with_trigger(name: str, author: str) -> str:
    return f"{name} via {trigger}" if (trigger := find_trigger(author)) else name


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
    return _finding(finder.stack.name, service.name, release, message)


def describe_suspects(
    stack: str, services: Sequence[Service], revisions: Sequence[StackRevision]
) -> list[Observation]:
    """Return who deployed each stack revision that is the likely cause of failing requests."""
    releases = (route.release for service in services for route in service.failing_routes)
    suspects = {release.revision: release.services[0] for release in releases if release}
    return [
        _finding(stack, suspects[row.number], row, f"requests began to fail after {_describe(row)}")
        for row in revisions
        if row.number in suspects and row.predecessor
    ]


def describe_watch(stack: Stack, now_ns: int) -> str:
    """Describe a stack's active watch, or return "" if there is none that can take action."""
    watch = stack.active_watch
    if watch is None or not watch.can_act:
        return ""
    left_ns = watch.ends_at_ns - now_ns
    return "watching for crash loops" + (f" for {format_duration(left_ns)}" if left_ns > 0 else "")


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
        release.author and f"by {describe_author(release)}",
        release.git_commit and f"commit {describe_commit(release)}",
        release.message and f'"{release.message}"',
    )
    text = ", ".join(filter(None, details))
    return f"revision {release.number}{f' ({text})' if text else ''}"


def _finding(stack: str, service: str, release: StackRevision, message: str) -> Observation:
    changes = command(f"skep history -p {stack} --from {release.predecessor} --to {release.number}")
    steps = (
        "see what changed: " + changes,
        "check the logs: " + logs_command(service),
        "choose a revision to roll back to: " + command(f"skep history -p {stack}"),
    )
    return Observation(subject="release", message=message, advice=join(steps))
