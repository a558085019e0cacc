"""Stores the revision history of stacks."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.reverts import by_name
from skep.domain.revisions import is_same_definition, resolve_revision
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import (
    ReleasedService,
    ServicePrincipal,
    Stack,
    StackRevision,
    stack_revision_id,
)
from skep.domain.rows.updates import PartialRollback, UpdateState
from skep.domain.spec.service import StackSpec, with_digest_of
from skep.domain.tasktext import Text, edit_text
from skep.errors import Rejected
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import shipments
from skep.manager.orchestration.services.numbering import REVISION_HISTORY_LIMIT
from skep.manager.orchestration.services.revisions import derive_principal, limit_by_stack_revision

# Maximum length of a message or a failure reason, in characters.
TEXT_LIMIT = 500
_COMMIT = re.compile(r"[0-9a-f]{7,64}")


@dataclass(frozen=True)
class Lineage:
    """How a new revision relates to earlier deploys. See the same fields of `StackRevision`."""

    released: tuple[ReleasedService, ...] = ()
    replaces: tuple[int, ...] = ()
    undoes: tuple[int, ...] = ()


NO_LINEAGE = Lineage()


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
    removed: tuple[str, ...] | None = None,
    lineage: Lineage = NO_LINEAGE,
) -> None:
    """Store a stack's current spec as a revision, and prune old revisions.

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
        removed: The services that are removed. Defaults to those that have left the spec.
        lineage: The earlier deploys that it replaces or undoes.
    """
    previous = next(iter(revisions_of(tx, stack)), None)
    if previous is not None:
        if versions := shipments.list_versions(tx.base, previous.spec.services):
            tx.update(previous := replace(previous, file_versions=versions))
        _record_unfinished(tx, stack, previous)
    if removed is None:
        names = {spec.name for spec in stack.spec.services}
        specs = () if previous is None else previous.spec.services
        removed = tuple(s.name for s in specs if s.name not in names and tx.named(Service, s.name))
    source = restored or request
    # The spec in `restored` may already include the changes that the rollback keeps.
    stored = None if restored is None else tx.get(StackRevision, restored.id)
    is_mixed = stored is not None and _differs_from_commit(stack.spec, stored)
    tx.create(
        StackRevision(
            id=stack_revision_id(stack.id, stack.revision),
            stack_id=stack.id,
            number=stack.revision,
            predecessor=0 if previous is None else previous.number,
            removed=removed,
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
            is_dirty=is_mixed or (source is not None and source.is_dirty),
            restores=0 if restored is None else restored.number,
            undoes=lineage.undoes,
            released=lineage.released,
            replaces=lineage.replaces,
        )
    )
    history = revisions_of(tx, stack)
    needed = _list_needed(stack, history)
    for row in history:
        if row.number not in needed:
            tx.remove(StackRevision, row.id)


def _differs_from_commit(spec: StackSpec, restored: StackRevision) -> bool:
    """Return whether a rollback to a revision with a commit keeps changes from later revisions."""
    if not restored.git_commit:
        return False
    old, new = by_name(restored.spec.services), by_name(spec.services)
    return old.keys() != new.keys() or not all(
        is_same_definition(with_digest_of(old[name], service.task.run), service)
        for name, service in new.items()
    )


def list_pending(view: View, stack: Stack, *, is_own: bool = False) -> tuple[str, ...]:
    """Return the services that a stack's rollout has yet to reach.

    With `is_own`, the waiting changes and removals of earlier deploys are left out.
    """
    update = stack.suspended_update or stack.update
    if update is None or update.is_restart:
        return ()
    changes = (c for c in update.services if not is_own or c.revision in (0, stack.revision))
    latest = view.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    own = latest.removed if is_own and latest else update.removed
    rows = (view.named(Service, name) for name in update.removed if name in own)
    remaining = (
        row.name for row in rows if row and row.stack_id == stack.id and not row.is_removing
    )
    return (*(change.name for change in changes if change.is_waiting), *remaining)


def warn_of_waiting_change(view: View, old: Service, new: Service) -> Service:
    """Return a changed service, with a warning if a waiting deploy is going to overwrite it."""
    stack = view.get(Stack, new.stack_id or "")
    update = None if stack is None else stack.unfinished_update
    if stack is None or update is None or new.revision == old.revision:
        return new
    change = next((c for c in update.services if c.name == new.name and c.is_waiting), None)
    spec = next((spec for spec in stack.spec.services if spec.name == new.name), None)
    if change is None or change.is_restarted or spec is None or is_same_definition(spec, new.spec):
        return new
    note = (
        f"warning: revision {change.revision or stack.revision} of stack {stack.name} has yet to "
        f"update {new.name}, and will overwrite this change when it continues; to keep the change, "
        "add it to the stack file and deploy again"
    )
    return replace(new, notes=(*new.notes, note))


def _record_unfinished(tx: Transaction, stack: Stack, previous: StackRevision) -> None:
    """Record how far the rollout of the replaced revision got, unless it has completed."""
    old = tx.base.get(Stack, stack.id) or stack
    state = None if old.update is None else old.update.state
    # A partial rollback counts as complete from its start.
    is_rolling_back = state in (UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED)
    if is_rolling_back or previous.number not in (old.complete_revision, stack.complete_revision):
        skipped = list_pending(tx.base, old, is_own=True)
        tx.update(replace(previous, is_unfinished=True, skipped=skipped))


def record_removals(tx: Transaction, stack: Stack, names: Collection[str]) -> None:
    """Record that services have been removed, which earlier revisions may have requested."""
    remaining = set(names)
    for row in revisions_of(tx, stack) if remaining else ():
        own = remaining.intersection(row.removed)
        remaining -= own
        if own.intersection(row.skipped):
            tx.update(replace(row, skipped=tuple(name for name in row.skipped if name not in own)))


def _list_needed(stack: Stack, history: Sequence[StackRevision]) -> set[int]:
    """Return the latest revisions, the last complete one, and what it takes to undo deploys."""
    rows = {row.number: row for row in history}
    recent = {row.number for row in history[:REVISION_HISTORY_LIMIT]}
    # The rest of a partial rollback can still be requested.
    deploys = {*history[0].undoes, *(change.revision for change in stack.list_revocable_changes())}
    deploys.update(n for later in rows.keys() & (deploys | recent) for n in rows[later].replaces)
    predecessors = (rows[number].predecessor for number in rows.keys() & deploys)
    return {*recent, stack.complete_revision, *deploys, *predecessors}


def record_failure(
    tx: Transaction, stack: Stack, failure: Text, *, is_fatal: bool = True, number: int = 0
) -> None:
    """Record why a stack's revision failed, or clear its failure if `failure` is empty.

    A failure that is not fatal is shown in the history, but does not change the outcome. `number`
    defaults to the current revision.
    """
    row = tx.get(StackRevision, stack_revision_id(stack.id, number or stack.revision))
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


def resolve_number(view: View, service: Service, number: int) -> int:
    """Return the revision of a service that a user's number stands for; see `resolve_revision`."""
    stack = view.get(Stack, service.stack_id or "")
    deploys = () if stack is None else revisions_of(view, stack)
    row = resolve_revision(view.revisions_of(service.id), deploys, number)
    return number if row is None else row.number
