"""Stores the revision history of stacks."""

from __future__ import annotations

import re
from collections.abc import Iterator

from skep.domain.base import replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import ServicePrincipal, Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import PartialRollback
from skep.domain.tasktext import Text, edit_text
from skep.errors import Rejected
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.numbering import REVISION_HISTORY_LIMIT
from skep.manager.orchestration.services.revisions import derive_principal, limit_by_stack_revision

# Maximum length of a message or a failure reason, in characters.
TEXT_LIMIT = 500
_COMMIT = re.compile(r"[0-9a-f]{7,64}")


def add_revision(  # noqa: PLR0913 - the fields of the row
    tx: Transaction,
    stack: Stack,
    note: str = "",
    partial: PartialRollback | None = None,
    *,
    is_checked: bool = False,
    is_automatic: bool = False,
    is_from_docker_api: bool = False,
    restored: StackRevision | None = None,
    request: DeployStackRequest | None = None,
) -> None:
    """Store a stack's current spec as a revision, and prune old revisions.

    The latest `REVISION_HISTORY_LIMIT` revisions and the last complete revision are retained.

    Args:
        tx: The transaction. Its caller is recorded as the author.
        stack: The stack with its new spec and revision number.
        note: The origin of the spec.
        partial: The services that an automatic rollback skipped.
        is_checked: Whether all specs were authorized.
        is_automatic: Whether this is an automatic rollback.
        is_from_docker_api: Whether a Docker client deployed the spec.
        restored: For a rollback, the revision that it restores.
        request: The deploy, which provides the message and the Git commit.
    """
    source = restored or request
    tx.create(
        StackRevision(
            id=stack_revision_id(stack.id, stack.revision),
            stack_id=stack.id,
            number=stack.revision,
            predecessor=max((row.number for row in revisions_of(tx, stack)), default=0),
            spec=stack.spec,
            note=note,
            partial=partial,
            is_checked=is_checked,
            is_automatic=is_automatic,
            is_from_docker_api=is_from_docker_api,
            principals=tuple(_find_deployers(tx, stack)),
            author=author_of(tx),
            message="" if request is None else _one_line(request.message),
            git_commit="" if source is None else source.git_commit,
            is_dirty=source is not None and source.is_dirty,
            restores=0 if restored is None else restored.number,
        )
    )
    for row in revisions_of(tx, stack)[REVISION_HISTORY_LIMIT:]:
        if row.number != stack.complete_revision:
            tx.remove(StackRevision, row.id)


def record_failure(tx: Transaction, stack: Stack, failure: Text, *, is_fatal: bool = True) -> None:
    """Record why a stack's current revision failed, or clear its failure if `failure` is empty.

    A failure that is not fatal is shown in the history, but does not change the outcome.
    """
    row = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    if row is not None and (failure or row.failure):
        at_ns = tx.now_ns if failure and is_fatal else None
        tx.update(replace(row, failure=edit_text(failure, _one_line), abandoned_at_ns=at_ns))


def check_git_commit(commit: str) -> None:
    """Raise Rejected unless `commit` is empty or a SHA-1 or SHA-256 commit ID."""
    if commit and not _COMMIT.fullmatch(commit):
        raise Rejected("git_commit: must be 7 to 64 lowercase hex digits", field="git_commit")


def _one_line(text: str) -> str:
    """Truncate a text, and replace line breaks and control characters with spaces."""
    head = "".join(char if char.isprintable() else " " for char in text[: TEXT_LIMIT + 1])
    return " ".join((head if len(head) <= TEXT_LIMIT else f"{head[: TEXT_LIMIT - 3]}...").split())


def _find_deployers(tx: Transaction, stack: Stack) -> Iterator[ServicePrincipal]:
    """Yield the principals of a stack's deployer-authored services."""
    earlier = revisions_of(tx, stack)
    for spec in stack.spec.services:
        principal = derive_principal(tx, tx.named(Service, spec.name), spec)
        for row in earlier if principal.is_admin else ():
            principal = limit_by_stack_revision(principal, row, spec)
        if not principal.is_admin:
            yield ServicePrincipal(service=spec.name, principal=principal)


def revisions_of(view: View, stack: Stack) -> list[StackRevision]:
    """Return the stored revisions of a stack, newest first."""
    rows = (row for row in view.all(StackRevision) if row.stack_id == stack.id)
    return sorted(rows, key=lambda row: row.number, reverse=True)
