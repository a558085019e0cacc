"""The conditions of stacks that follow a repository. A failed release has its own condition."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.git import GitSource, GitState, GitStatus
from skep.explain.text import format_utc, printable
from skep.manager.controllers.notifications.core.conditions import Condition, State
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.stacks.core.following import status

# Long enough for the poll that follows a resume, or an outage of the managers.
POLL_DELAY_S = 45.0
# Longer than CI usually takes to build and push an image.
RETRY_DELAY_S = 900.0
REJECTION_DELAY_S = 5.0


def observe_sources(view: View, now_ns: int) -> Iterator[Condition]:
    """Yield the conditions of the grant, the polls and the latest commit of each source."""
    is_awaiting_resume = status.is_awaiting_resume(view)
    for source in tuple(view.all(GitSource)):
        key, subject = f"git/{source.id}/grant", f"Deploys from Git to stack {source.id}"
        if problem := status.find_grant_problem(view, source):
            title, lines = f"{subject} need an admin's confirmation", _describe(problem)
            yield Condition(key, State.FAILING, title, lines.copy, REJECTION_DELAY_S)
            continue
        yield Condition(key, State.HEALTHY, f"{subject} have been confirmed")
        if source.paused_by:
            continue
        if is_awaiting_resume:
            yield Condition(f"git/{source.id}/poll", State.UNKNOWN)
            yield Condition(f"git/{source.id}/commit", State.UNKNOWN)
        else:
            yield _check_polls(view, source, now_ns)
            yield _check_commit(source)


def _check_polls(view: View, source: GitSource, now_ns: int) -> Condition:
    key, subject = f"git/{source.id}/poll", f"Polling the repository of stack {source.id}"
    if (problem := status.find_poll_problem(view, source, now_ns)) is None:
        return Condition(key, State.HEALTHY, f"{subject} has recovered")
    polled_at_ns = source.polled_at_ns
    if not status.is_overdue(polled_at_ns or source.created_at_ns, now_ns):
        return Condition(key, State.UNKNOWN)
    last = f"Last successful poll: {format_utc(polled_at_ns) if polled_at_ns else 'none'}"
    lines = _describe(problem, last)
    return Condition(key, State.FAILING, f"{subject} keeps failing", lines.copy, POLL_DELAY_S)


def _check_commit(source: GitSource) -> Condition:
    key, problem = f"git/{source.id}/commit", status.find_commit_problem(source)
    if problem is None:
        state = State.HEALTHY if source.has_tried(source.head) else State.UNKNOWN
        title = f"Stack {source.id} has accepted {status.describe_commit(source.head)}"
        return Condition(key, state, title)
    assert source.attempt is not None, source.id
    lines, commit = _describe(problem), source.attempt.commit
    if problem.state is GitState.REJECTED:
        title = f"Stack {source.id} has rejected {status.describe_commit(commit)}"
        return Condition(key, State.FAILING, title, lines.copy, REJECTION_DELAY_S, commit)
    if source.poll_error:
        return Condition(key, State.UNKNOWN)
    title = f"Stack {source.id} keeps failing to deploy its latest commit"
    return Condition(key, State.FAILING, title, lines.copy, RETRY_DELAY_S)


def _describe(problem: GitStatus, *details: str) -> list[str]:
    return [printable(problem.message), *details, "Details: skep stack ls"]
