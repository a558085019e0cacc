"""Keeps a stack's `GitSource` consistent with every write that the API makes.

`apply_rules` runs at the end of each mutation, in the same transaction. A deploy from Git is
therefore recorded if and only if it is committed, and no manual change can miss its pause.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar

from skep.domain.base import Struct, replace
from skep.domain.messages.control import (
    AbortServiceRequest,
    DeployStackRequest,
    DeployStackResponse,
    RemoveResponse,
    RollbackServiceRequest,
    StackServicesResponse,
)
from skep.domain.revisions import is_same_definition
from skep.domain.rows.git import (
    GIT_DEPLOY,
    AttemptState,
    GitAttempt,
    GitSource,
    PendingDeploy,
    StackKeys,
)
from skep.domain.rows.objects import Config, Object, Secret, Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.rows.users import User
from skep.domain.tasktext import Text, quote
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import author_of, is_granted
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.files import remove_unused
from skep.manager.workloads.stacks.core.following.status import (
    find_outcome,
    follow_command,
    is_awaiting_resume,
)
from skep.manager.workloads.stacks.core.following.unattended import check_deploy

A = TypeVar("A", bound=Struct)

# Every poll rewrites the row that holds these texts.
TEXT_LIMIT = 2000


def apply_rules(tx: Transaction, request: Struct, response: A) -> A:
    """Apply the effects of a mutation to sources, and return its response with notes on them.

    Call this after the mutation has been authorized, and before changes are held back.

    Raises:
        CallError: The mutation is part of a deploy from Git that must not happen.
    """
    delegation = None if tx.caller is None else tx.caller.delegation
    if delegation is not None and delegation.action == GIT_DEPLOY:
        _record_step(tx, delegation.stack, request, response)
        return response
    notes = []
    for old, new in tuple(tx.rows()):
        if isinstance(old, GitSource) and new is None:
            discard_pending(tx, old.id)
            if not old.has_own_quota and tx.get(User, old.principal.user) is not None:
                # Otherwise, what a deployer's commits have defined would get the stack's limits.
                tx.remove(User, old.principal.user)
            notes.append(f"note: stack {old.id} no longer follows its repository")
        elif isinstance(old, StackKeys) and new is None and old.age_identity:
            notes.append(f"note: removed the age key of stack {old.id}, {old.age_recipient}")
        elif isinstance(old, Stack) and isinstance(new, Stack) and new.revision != old.revision:
            _save_outcome(tx, old.name)
    if delegation is None:
        for name, change in dict(_list_manual_changes(tx, request)).items():
            notes += _pause(tx, name, change)
    return _with_notes(response, notes) if notes else response


def discard_pending(tx: Transaction, name: str) -> None:
    """Prevent a stack's pending deploy, and remove the configs and secrets created for it."""
    keys = tx.get(StackKeys, name)
    if (stored := keys or tx.base.get(StackKeys, name)) and stored.pending is not None:
        remove_unused(tx, stored.pending.file_ids)
        if keys is not None:
            tx.update(replace(keys, pending=None))


def _record_step(tx: Transaction, name: str, request: Struct, response: Struct) -> None:
    """Record an upload or the deploy itself, provided that the deploy is still wanted."""
    source, keys = tx.get(GitSource, name), tx.get(StackKeys, name)
    pending = None if keys is None else keys.pending
    if not (source and keys and pending and _is_wanted(tx, source, pending, request)):
        raise failed_precondition(f"stack {name} is no longer waiting for this commit")
    if not isinstance(response, DeployStackResponse):
        rows = (new for old, new in tx.rows() if old is None and isinstance(new, Config | Secret))
        if ids := tuple(row.id for row in rows):
            tx.update(replace(keys, pending=replace(pending, file_ids=pending.file_ids + ids)))
        return
    check_deploy(tx, source, pending, response)
    old, new = tx.base.named(Stack, name), response.stack
    is_same = old is not None and (old.revision, old.update) == (new.revision, new.update)
    attempt = GitAttempt(
        commit=pending.commit,
        state=AttemptState.UNCHANGED if is_same else AttemptState.DEPLOYED,
        generation=source.generation,
        revision=new.revision,
        warnings=_describe_warnings(response),
    )
    tx.update(replace(source, attempt=attempt, release=attempt, release_outcome=None))
    keys = replace(keys, pending=None, release_digest=pending.digest)
    tx.update(replace(keys, release_committed_at_s=pending.committed_at_s))


def _is_wanted(tx: Transaction, source: GitSource, pending: PendingDeploy, request: Struct) -> bool:
    if isinstance(request, DeployStackRequest) and request.git_commit != pending.commit:
        return False
    is_active = is_granted(tx, source) and not (source.paused_by or is_awaiting_resume(tx))
    return is_active and pending.generation == source.generation


def _describe_warnings(response: DeployStackResponse) -> Text:
    lines = (
        *response.data_notes,
        *(mount.warning for mount in response.mounts if mount.warning),
        *(f"kept {name}, which is no longer in the stack" for name in response.retained),
        *response.path_notes,
        *response.image_notes,
        *dict.fromkeys(problem for _, problem in response.image_problems),
        *response.backup_notes,
        *response.evidence_notes,
        *response.spec_notes,
    )
    return quote("\n".join(lines)[:TEXT_LIMIT])


def _save_outcome(tx: Transaction, name: str) -> None:
    """Save the outcome of a stack's release, which a new revision may push out of the history."""
    if (source := tx.get(GitSource, name)) is not None:
        outcome = find_outcome(tx.base, source)
        outcome = RevisionOutcome.SUPERSEDED if outcome is RevisionOutcome.CURRENT else outcome
        if outcome is not source.release_outcome:
            tx.update(replace(source, release_outcome=outcome))


def _list_manual_changes(tx: Transaction, request: Struct) -> Iterator[tuple[str, str]]:
    """Yield the name of each stack that the next commit would change back, and the cause."""
    if isinstance(request, DeployStackRequest):
        kind = "rollback" if request.rollback else "promotion" if request.promotion else "deploy"
        if request.run is None:
            yield request.spec.name, f"manual {kind}"
        return
    is_rollback = isinstance(request, RollbackServiceRequest | AbortServiceRequest)
    for old, new in tuple(tx.rows()):
        if isinstance(old, Stack) and isinstance(new, Stack):
            if new.is_down > old.is_down or set(new.leaving) - set(old.leaving):
                yield new.name, "service removal"
        elif isinstance(new, Service) and (stack := tx.get(Stack, new.stack_id or "")):
            change = "service rollback" if is_rollback else _describe_change(stack, old, new)
            if change:
                yield stack.name, change


def _describe_change(stack: Stack, old: Object | None, new: Service) -> str:
    """Name a change to a service, or return "" if it leaves the service's definition alone."""
    if new.one_off is not None:
        return ""
    if not isinstance(old, Service):
        return "service update"
    if new.is_removing and not old.is_removing:
        # Removing an orphan brings the stack closer to its files.
        is_listed = any(spec.name == new.name for spec in stack.spec.services)
        return "service removal" if is_listed else ""
    is_same = is_same_definition(old.spec, new.spec) and old.spec.autoscale == new.spec.autoscale
    return "" if is_same else "service update"


def _pause(tx: Transaction, name: str, change: str) -> list[str]:
    if (source := tx.get(GitSource, name)) is None:
        return []
    if not source.paused_by:
        tx.update(replace(source, paused_by=f"{change} by {author_of(tx)}"))
    discard_pending(tx, name)
    return [
        f"warning: deploys from Git are paused for stack {name}, so that they do not undo this "
        f"change; to resume them: {follow_command(source)}"
    ]


def _with_notes(response: A, notes: list[str]) -> A:
    if isinstance(response, DeployStackResponse):
        return replace(response, spec_notes=(*response.spec_notes, *notes))
    if isinstance(response, Service | RemoveResponse | StackServicesResponse):
        return replace(response, notes=(*response.notes, *notes))
    return response
