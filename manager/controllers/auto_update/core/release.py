"""Builds the deploy of an automatic update.

The leader's request names only the stack. What to release is decided again in the deploy's
transaction, so no other change can come between.
"""

from __future__ import annotations

from skep.domain.base import lookup, pairs, replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.options.option import with_value
from skep.domain.releases import RELEASE, step_jobs
from skep.domain.revisions import by_name
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.spec.service import ServiceSpec, StackSpec, with_digest_of
from skep.errors import CallError, Code
from skep.manager.controllers.auto_update.core.plan import Update, plan_updates
from skep.manager.database.store.core.authors import caller_principal, delegate, find_author
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

NOT_DUE = "update-not-due"
"""The detail of the error for an update that another change has overtaken."""
_SHORT_DIGEST = len("sha256:") + 12


def complete_request(tx: Transaction, request: DeployStackRequest) -> DeployStackRequest:
    """Return the partial deploy of the update that is due in a stack.

    Raises:
        CallError: No update is due on behalf of the transaction's caller, or its user is gone.
    """
    stack = tx.named(Stack, request.spec.name)
    update = None if stack is None else plan_updates(tx, stack, tx.now_ns).update
    if stack is None or update is None or not _is_caller(tx, update):
        raise CallError(Code.FAILED_PRECONDITION, "no image update is due", {NOT_DUE: "true"})
    if update.author.user and find_author(tx, update.author) is None:
        raise CallError(
            Code.PERMISSION_DENIED,
            f"user {update.author.user!r} has been removed, and the new user with that name does "
            "not inherit their updates",
        )
    current = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    return DeployStackRequest(
        request_id=request.request_id,
        spec=_build_spec(stack, update),
        partial=True,
        message=_describe(tx, update),
        git_commit="" if current is None else current.git_commit,
        is_dirty=current is not None and current.is_dirty,
    )


def _is_caller(tx: Transaction, update: Update) -> bool:
    """Return whether the caller still has exactly the permissions of an update's author."""
    assert tx.caller is not None, update
    assert tx.caller.delegation is not None, update
    expected = delegate(update.author, tx.caller.delegation)
    return caller_principal(expected) == caller_principal(tx.caller)


def _build_spec(stack: Stack, update: Update) -> StackSpec:
    """Return the updated services and their steps, with any changes made since the last deploy."""
    specs, kept = by_name(stack.spec.services), set(stack.spec.preserve_replicas)
    for spec in update.specs:
        if spec.replicas != specs[spec.name].replicas and spec.mode.is_counted:
            kept.add(spec.name)  # A rollback must not restore the file's count either.
        specs[spec.name] = spec
        specs |= {job.name: _renew(specs.get(job.name, job), job) for job in step_jobs(spec)}
    names = {item.name for spec in update.specs for item in (spec, *step_jobs(spec))}
    return replace(
        stack.spec,
        services=tuple(spec for spec in specs.values() if spec.name in names),
        preserve_replicas=tuple(sorted(kept & names)),
        dependencies=tuple(item for item in stack.spec.dependencies if item.service in names),
    )


def _renew(stored: ServiceSpec, derived: ServiceSpec) -> ServiceSpec:
    """Return a step's job so that it runs again. A step with another image keeps its digest."""
    if derived.task.run.image_digest:
        stored = with_digest_of(stored, derived.task.run)
    release = {RELEASE: lookup(derived.task.run.env, RELEASE) or ""}
    return with_value(stored, "task.run.env", pairs(dict(stored.task.run.env) | release))


def _describe(view: View, update: Update) -> str:
    new, service = update.specs[0].task.run, view.named(Service, update.specs[0].name)
    assert service is not None, update
    old = service.spec.task.run.image_digest
    return (
        f"automatic update of {new.image} from {old[:_SHORT_DIGEST]} to "
        f"{new.image_digest[:_SHORT_DIGEST]}"
    )
