"""The documents of the stacks that follow a Git repository.

They are separate from the documents of stacks and services, which a poll therefore never changes.
"""

from __future__ import annotations

from skep.domain.rows.git import GitView
from skep.explain import following
from skep.ui.core.viewmodels import ViewModel, to_seconds


class GitModel(ViewModel, frozen=True, kw_only=True, tag="git"):
    """The view model of a `GitView`. `name` is the name of the stack, which may not exist yet."""

    look: str
    words: str
    source: str
    reference: str
    grant: str = ""
    messages: tuple[str, ...] = ()
    commit: str = ""
    """The deployed commit."""
    head: str = ""
    """The commit at the last successful poll."""
    polled: float = 0
    is_interrupted: bool = False
    """Whether following has a problem or is paused."""


def build_git(view: GitView) -> GitModel:
    """Build the document for a stack that follows a repository."""
    look, words = following.describe_state(view)
    return GitModel(
        id=f"git/{view.stack}",
        name=view.stack,
        look=look,
        words=words,
        source=following.describe_source(view),
        reference=following.short_reference(view),
        grant=view.grant,
        messages=tuple(following.list_messages(view)),
        commit=following.short_commit(view.deployed_commit),
        head=following.short_commit(view.head),
        polled=to_seconds(view.polled_at_ns or 0),
        is_interrupted=following.is_interrupted(view),
    )
