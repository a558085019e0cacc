"""The list of stacks in a cluster in which some of them follow a Git repository."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from skep.domain.messages.control import StackView
from skep.domain.rows.git import GitView
from skep.explain import following
from skep.explain.text import ago, to_seconds
from skep.listing import stacks
from skep.listing.fields import Field, listing
from skep.listing.rows import Listing


class _Row(NamedTuple):
    name: str
    view: StackView | None
    """Absent before the first deploy."""
    git: GitView | None


def list_stacks(views: Sequence[StackView], sources: Sequence[GitView]) -> Listing:
    """List all stacks, including those that are waiting for their first deploy."""
    deployed = {view.stack.name: view for view in views}
    followed = {git.stack: git for git in sources}
    rows = [
        _Row(name, deployed.get(name), followed.get(name))
        for name in sorted({*deployed, *followed})
    ]
    fields = (*(_adapt(field) for field in stacks.FIELDS if field.key != "git"), *_FIELDS)
    notes = [f"skep: warning: {warning}" for warning in following.list_warnings(sources)]
    return listing(rows, fields, notes, key="name")


def _adapt(field: Field[StackView]) -> Field[_Row]:
    """Extend a field to stacks that do not exist yet."""

    def value(row: _Row) -> Any:
        if row.view is not None:
            return field.value(row.view)
        absent = {"services": 0, "status": "Not deployed", "is_healthy": False, "warnings": []}
        return row.name if field.key == "name" else absent.get(field.key)

    def severity(row: _Row) -> str:
        return field.severity(row.view) if field.severity and row.view else ""

    look = severity if field.severity else None
    return Field(field.key, field.title, value, field.text, field.is_hidden, look)


def _to_json(git: GitView) -> dict[str, object]:
    messages = following.list_messages(git)
    return {
        "url": git.url,
        "reference": git.reference,
        "state": git.state.value,
        "privileged": git.is_privileged,
        "grant": git.grant,
        "deployed_commit": git.deployed_commit or None,
        "latest_commit": git.head or None,
        "polled_at": to_seconds(git.polled_at_ns),
        "error": "; ".join(messages) if following.has_problem(git) else "",
        "messages": messages,
    }


def _describe_poll(git: GitView) -> str:
    return "never" if git.polled_at_ns is None else ago(git.polled_at_ns / 1e9)


_FIELDS: tuple[Field[_Row], ...] = (
    Field("", "REFERENCE", lambda row: row.git and following.short_reference(row.git)),
    Field("", "COMMIT", lambda row: row.git and following.short_commit(row.git.deployed_commit)),
    Field("", "GRANT", lambda row: row.git and ("admin" if row.git.is_privileged else "deployer")),
    Field("", "POLLED", lambda row: row.git and _describe_poll(row.git)),
    Field(
        "",
        "GIT",
        lambda row: row.git and following.describe_state(row.git)[1],
        severity=lambda row: following.describe_state(row.git)[0] if row.git else "",
    ),
    Field("git", "", lambda row: row.git and _to_json(row.git)),
)
