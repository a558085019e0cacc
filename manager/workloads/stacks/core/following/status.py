"""Derives whether a stack keeps up with its repository, and what prevents it."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.git import AttemptState, GitSource, GitState, GitStatus
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import RevisionOutcome, UpdateState
from skep.manager.database.store.core.authors import is_granted
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.pause import is_cluster_paused
from skep.manager.workloads.resources.core.stack_revisions import (
    OPEN_OUTCOMES,
    evaluate_service,
    list_stack_history,
    revisions_of,
)

# Five polls, which is much longer than a leader change or a restart of the Git server takes.
OVERDUE_AFTER_NS = 300 * SECOND_NS

_RELEASED = (RevisionOutcome.CURRENT, RevisionOutcome.SUPERSEDED)
_FAILURES = {
    RevisionOutcome.PAUSED: "is paused",
    RevisionOutcome.ABORTED: "was aborted",
    RevisionOutcome.FAILED: "failed",
    RevisionOutcome.ROLLED_BACK: "was rolled back",
    RevisionOutcome.PARTIALLY_ROLLED_BACK: "was partially rolled back",
}


def evaluate_source(
    view: View, source: GitSource, now_ns: int, elected_at_ns: int = 0
) -> GitStatus:
    """Return the status of a source, whether or not its stack exists.

    `now_ns` is the wall time, and `elected_at_ns` is when the current leader was elected.
    """
    outcome, release = find_outcome(view, source), source.release
    # Resuming a cluster is a write to these settings.
    settings = view.get(BackupSettings, SETTINGS_ID)
    since_ns = max(elected_at_ns, 0 if settings is None else settings.updated_at_ns)
    status = (
        find_grant_problem(view, source)
        or find_pause(source, is_awaiting_resume=is_awaiting_resume(view))
        or find_poll_problem(view, source, now_ns, since_ns)
        or find_commit_problem(source)
        or _evaluate_release(source, outcome)
    )
    if release is None:
        return status
    return replace(status, commit=release.commit, revision=release.revision, outcome=outcome)


def is_awaiting_resume(view: View) -> bool:
    """Return whether the database may be out of date, after a restore or a revert."""
    return is_cluster_paused(view) or any(node.is_ahead for node in view.all(Node))


def find_pause(source: GitSource, *, is_awaiting_resume: bool) -> GitStatus | None:
    """Return the status of a source that is deliberately not polled."""
    if source.paused_by:
        message = f"paused after a {source.paused_by}; to resume: {follow_command(source)}"
        return GitStatus(state=GitState.PAUSED, message=message)
    if is_awaiting_resume:
        message = "the cluster was restored or reverted; to continue: skep cluster resume"
        return GitStatus(state=GitState.AWAITING_RESUME, message=message)
    return None


def find_poll_problem(
    view: View, source: GitSource, now_ns: int, since_ns: int = 0
) -> GitStatus | None:
    """Return the status of a source if its reference may have changed unnoticed.

    The time before `since_ns`, in which the leader could not poll, does not make a poll overdue.
    """
    if source.poll_error:
        return GitStatus(state=GitState.POLL_FAILED, message=source.poll_error)
    is_requested = source.attempt is None or source.attempt.generation != source.generation
    last_at_ns = source.updated_at_ns if is_requested else source.polled_at_ns
    if is_overdue(max(last_at_ns or 0, since_ns), now_ns):
        message = (
            "the leader is not polling the repository; check its log, or retry: "
            f"{follow_command(source)}"
        )
        return GitStatus(state=GitState.POLL_OVERDUE, message=message)
    return None


def is_overdue(polled_at_ns: int | None, now_ns: int) -> bool:
    """Return whether a successful poll should have followed the one at this time."""
    return now_ns - (polled_at_ns or 0) > OVERDUE_AFTER_NS


def find_grant_problem(view: View, source: GitSource) -> GitStatus | None:
    """Return the status of a source if its grant has ended with the user who made it."""
    if is_granted(view, source):
        return None
    message = (
        f"paused because {source.owner} has been removed, or can no longer deploy this stack; to "
        f"confirm its deploys as an admin: {follow_command(source)}"
    )
    return GitStatus(state=GitState.PAUSED, message=message)


def find_commit_problem(source: GitSource) -> GitStatus | None:
    """Return the status of a source if its last commit has not reached the stack."""
    attempt = source.attempt
    if attempt is None or attempt.generation != source.generation:
        return None
    subject = describe_commit(attempt.commit)
    if attempt.state is AttemptState.RETRYING:
        message = f"{subject} cannot be deployed yet: " + attempt.error
        return GitStatus(state=GitState.RETRYING, message=message)
    if attempt.state is AttemptState.REJECTED:
        message = f"{subject} was rejected: " + attempt.error
        return GitStatus(state=GitState.REJECTED, message=message)
    return None


def find_outcome(view: View, source: GitSource) -> RevisionOutcome | None:
    """Return the outcome of the last commit that a source's stack has accepted."""
    stack = view.named(Stack, source.id)
    if stack is None or source.release is None:
        return None
    number, update = source.release.revision, stack.update
    row = view.get(StackRevision, stack_revision_id(stack.id, number))
    if row is None:
        return source.release_outcome
    is_complete = update is not None and update.state is UpdateState.COMPLETED
    is_latest = stack.revision == stack.complete_revision == number and not stack.is_down
    if is_complete and is_latest and row.abandoned_at_ns is None:
        # This is the common case, and the history is costly.
        return _find_undecided(view, stack, number) or RevisionOutcome.CURRENT
    history = list_stack_history(view, stack, revisions_of(view, stack))
    outcome = next(item.outcome for item in history if item.number == number)
    if outcome not in _RELEASED:
        return outcome
    # A commit also contains the changes of earlier ones, whose releases can end after its own.
    for later in (item for item in history if item.number > number):
        if any(undone < number for undone in later.undoes):
            return RevisionOutcome.PARTIALLY_ROLLED_BACK
    earlier = {item.outcome for item in history if item.number < number}
    undecided = (item for item in OPEN_OUTCOMES if item in earlier)
    return _find_undecided(view, stack, number) or next(undecided, outcome)


def _find_undecided(view: View, stack: Stack, number: int) -> RevisionOutcome | None:
    """Return the state of a service that is still rolling out a revision before `number`."""
    services = (view.named(Service, spec.name) for spec in stack.spec.services)
    outcomes = {evaluate_service(row) for row in services if row and row.revision < number}
    return next((outcome for outcome in OPEN_OUTCOMES if outcome in outcomes), None)


def describe_commit(commit: str) -> str:
    """Name a commit in a message."""
    return f"commit {commit[:12]}" if commit else "the latest commit"


def follow_command(source: GitSource) -> str:
    """Return the command that resumes following, or retries a commit."""
    return f"skep stack follow {source.id}"


def _evaluate_release(source: GitSource, outcome: RevisionOutcome | None) -> GitStatus:
    if not source.has_tried(source.head):
        return GitStatus(state=GitState.DEPLOYING, message="fetching the latest commit")
    subject = f"the release of {describe_commit(source.head)}"
    if outcome in _RELEASED:
        return GitStatus(state=GitState.FOLLOWING)
    if outcome is RevisionOutcome.IN_PROGRESS:
        return GitStatus(state=GitState.DEPLOYING, message=f"{subject} is in progress")
    if outcome is RevisionOutcome.AWAITING_PROMOTION:
        return GitStatus(state=GitState.DEPLOYING, message=f"{subject} is awaiting promotion")
    failure = _FAILURES.get(outcome) if outcome else None
    message = (
        f"{subject} {failure or 'did not complete'}; push a fix, or retry it: "
        f"{follow_command(source)}"
    )
    return GitStatus(state=GitState.FAILED, message=message)
