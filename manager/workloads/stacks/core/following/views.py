"""Builds what front ends display of the stacks that follow a repository."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.rows.git import GitSource, GitState, GitStatus, GitView
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.tasktext import edit_text
from skep.explain.text import printable
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.stacks.core.following.status import (
    evaluate_source,
    find_commit_problem,
)


def iterate_views(
    view: View, names: Iterable[str], now_ns: int, elected_at_ns: int = 0
) -> Iterator[GitView]:
    """Yield the view of each stack that still has a source. `view` may change between items."""
    for name in names:
        if (source := view.get(GitSource, name)) is None:
            continue
        status = evaluate_source(view, source.with_quoted_error(), now_ns, elected_at_ns)
        # A pause or a failed poll must not hide a rejected commit.
        problem = find_commit_problem(source)
        hidden = "" if problem is None or problem.state is status.state else problem.message
        texts = [status.message, hidden]
        if status.state is GitState.FOLLOWING and source.release is not None:
            texts.append(source.release.warnings)
        yield GitView(
            stack=name,
            url=printable(source.spec.url),
            reference=printable(source.spec.reference),
            state=status.state,
            messages=tuple(edit_text(text, _to_line) for text in texts if text),
            deployed_commit=printable(_find_deployed_commit(view, source, status)),
            head=printable(source.head),
            polled_at_ns=source.polled_at_ns,
            is_privileged=source.is_privileged,
            grant=source.describe_grant(),
        )


def _to_line(text: str) -> str:
    return printable("; ".join(filter(None, map(str.strip, text.splitlines()))))


def _find_deployed_commit(view: View, source: GitSource, status: GitStatus) -> str:
    stack = view.named(Stack, source.id)
    if stack is None or stack.is_down:
        return ""
    is_released = status.outcome in (RevisionOutcome.CURRENT, RevisionOutcome.SUPERSEDED)
    if is_released and status.revision == stack.complete_revision:
        return status.commit  # No revision records a commit that has changed nothing.
    latest = view.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    if latest is not None and latest.restores and latest.is_dirty:
        return ""  # Until this rollback completes, its base counts as the complete revision.
    row = view.get(StackRevision, stack_revision_id(stack.id, stack.complete_revision or 0))
    return "" if row is None or row.is_dirty or row.abandoned_at_ns else row.git_commit
