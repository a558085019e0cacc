"""Authorizes writes made by API calls, and deferred writes made on a caller's behalf.

Both go through `check_writes`. A deferred write is checked against the state at that time, so it
fails if its author has since been removed or has run out of quota. Two kinds are exempt because
they must always succeed: finishing a removal, and restoring a previously deployed spec, which only
`rollbacks` checks.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import ServiceId
from skep.domain.checks.secret_variables import decode_secrets
from skep.domain.identity import Caller
from skep.domain.rows.objects import Revision, Secret, Service, revision_id
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.secret_variables import variable_secrets
from skep.domain.spec.service import ServiceSpec
from skep.errors import CallError, Code, Rejected
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.authors import UNKNOWN_USER, describe_removal, find_caller
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.oneoffs import find_origin
from skep.manager.workloads.authorization.core import (
    external,
    node_costs,
    permissions,
    rollbacks,
    spec_limits,
)
from skep.manager.workloads.authorization.core.hosts import check_restored_hosts
from skep.manager.workloads.authorization.core.ownership import Owners, stack_deployer
from skep.manager.workloads.authorization.core.permissions import check_access
from skep.manager.workloads.authorization.core.previews import admission
from skep.manager.workloads.resources.core import groups, quotas, restarts
from skep.manager.workloads.resources.core.affinity import check_affinity


def check_writes(tx: Transaction, user: User | None, usage: quotas.Count | None) -> None:
    """Reject a transaction that violates its author's permissions, quota, or cluster policy.

    Args:
        tx: The transaction, after all of its writes.
        user: The transaction's author, if the author is a limited user.
        usage: That user's resource usage before the transaction.

    Raises:
        CallError: A write is not allowed.
    """
    permissions.check_processes(tx)
    # This comes first, because the other checks take longer for larger specs.
    spec_limits.check_sizes(tx, user)
    if user is not None:
        assert usage is not None, user.id
        errors = rejections.count(tx)
        with rejections.attempt(tx):
            permissions.check_writes(tx, user)
        is_denied = rejections.count(tx) > errors
        with rejections.attempt(tx):
            quotas.check_quota(tx, user, usage)
        with rejections.attempt(tx):
            spec_limits.check_totals(tx, user)
        if is_denied:
            # The remaining errors describe objects that the user may not be allowed to use.
            return
    _check_oneoffs(tx, user)
    with rejections.attempt(tx):
        groups.check_groups(tx)
    with rejections.attempt(tx):
        check_affinity(tx)
    with rejections.attempt(tx):
        admission.check_writes(tx, user)
        external.check_writes(tx, user)
        # These read files, so they follow the checks of who may use them.
        _check_secret_values(tx)
        node_costs.check_costs(tx, user)
    restarts.check_restarts(tx)


def check_request(tx: Transaction) -> None:
    """Apply `check_writes` to a transaction as a request from its caller."""
    _check_as(tx, tx.base, permissions.limited_user(tx.base, tx.caller))


def is_allowed(tx: Transaction) -> bool:
    """Return whether `check_writes` accepts a transaction as a request from its caller."""
    try:
        check_request(tx)
    except (CallError, Rejected):
        return False
    return True


def check_deferred_step(
    step: Transaction, before: View, release: Release, caller: Caller, *, rollback: bool
) -> None:
    """Reject a step of a release that its author is not allowed to take.

    A committed release has freed the quota that the previous specs used, so its rollback is not
    exempt from any check.

    Args:
        step: The writes of the step.
        before: The state before the step.
        release: The release before the step.
        caller: The author of the release.
        rollback: Whether the step is part of an automatic rollback.

    Raises:
        CallError: A write is not allowed, or the author has been removed.
    """
    stack = before.get(Stack, release.stack_id)
    assert stack is not None, release.id
    if rollback:
        _check_rollback(step)
    if rollback and release.is_open:
        return
    user = _find_user(before, caller, stack)
    _check_as(step, before, user)
    if rollback:
        # Later steps recreate the services that the release has pruned.
        later = Transaction(step, step.now_ns)
        later.caller = caller
        for spec in (c.before for c in release.changes if c.before and c.after is None):
            if step.named(Service, spec.name) is None and not spec.runs_on_deploy:
                service_id = ServiceId(f"restored.{spec.name}")
                later.create(Service(id=service_id, name=spec.name, spec=spec, stack_id=stack.id))
        _check_as(later, step, user)


def _check_as(step: Transaction, before: View, user: User | None) -> None:
    check_writes(step, user, None if user is None else quotas.count_usage(before, user))


def _check_rollback(step: Transaction) -> None:
    """Authorize a rollback. Its specs come from running services, so they were allowed once."""
    owners = Owners(step)
    for old, new in step.rows():
        if not isinstance(new, Service):
            continue
        previous = old if isinstance(old, Service) else None
        check_restored_hosts(owners, previous, new)
        row = step.get(Revision, revision_id(new.id, new.revision))
        if row is not None and (previous is None or previous.revision != new.revision):
            rollbacks.check_restored(step, previous, new, row.spec_author)


def _find_user(view: View, caller: Caller, stack: Stack) -> User | None:
    """Return the author if it is a limited user. Raise CallError if the user has been removed."""
    role, name = caller.identity.role, caller.identity.name
    if name == UNKNOWN_USER:
        return stack_deployer(stack.name)
    user = find_caller(view, caller)
    if role.is_user and (user is None or user.role.certificate_role is not role):
        raise CallError(Code.PERMISSION_DENIED, describe_removal(role, name))
    return user if role.is_limited else None


def _check_oneoffs(tx: Transaction, user: User | None) -> None:
    """Raise CallError if a transaction modifies a run, or starts one that `user` may not start.

    A run has the access of its service, so a user may start one under the same conditions as an
    exec in that service. Its spec is derived by the managers and never changes afterward.

    `user` is the transaction's author, if the author is a limited user. The caller verifies that
    the run belongs to one of the user's stacks.
    """
    for before, after in tx.rows():
        if not isinstance(after, Service) or after.one_off is None:
            continue
        if isinstance(before, Service):
            fields = ("spec", "job", "stack_id")
            if any(getattr(before, field) != getattr(after, field) for field in fields):
                raise failed_precondition(
                    f"{after.name!r} is a one-off run, which cannot be changed or repeated; start "
                    f"another with 'skep run service/{after.one_off.origin.service_name}'"
                )
        elif user is not None:
            action = f"run commands in service {after.one_off.origin.service_name}"
            for service in filter(None, (find_origin(tx, after), after)):
                check_access(tx, user, service, action)


def _check_secret_values(tx: Transaction) -> None:
    """Raise Rejected if a transaction stores a spec with variables that no task could be given.

    The result depends on the secret's content, so this must run after the author has been
    authorized to use the secret. Otherwise a template could test guesses against another stack's
    secret.
    """
    for field, spec in _list_changed_specs(tx):
        uses = variable_secrets(spec.task.run)
        rows = {key: row for key, use in uses.items() if (row := tx.get(Secret, use.id))}
        # A missing secret is reported when the references are resolved.
        if rows and len(rows) == len(uses):
            decode_secrets(spec, {key: row.spec for key, row in rows.items()}, field)


def _list_changed_specs(tx: Transaction) -> Iterator[tuple[str, ServiceSpec]]:
    """Yield each spec with its path in the request. Stacks are first, as they have better paths."""
    for before, after in tx.rows():
        if isinstance(after, Stack) and getattr(before, "spec", None) != after.spec:
            for index, spec in enumerate(after.spec.services):
                yield f"spec.services[{index}]", spec
    for before, after in tx.rows():
        old = before.spec.task.run if isinstance(before, Service) else None
        if isinstance(after, Service) and after.spec.task.run != old:
            yield "spec", after.spec
