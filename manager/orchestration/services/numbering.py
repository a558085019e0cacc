"""Assigns revision numbers, so that a stack and its services share one sequence.

A change that applies a stack revision has that revision's number, however late it is applied. Any
other change, such as `service update`, takes the next number of the sequence. A number therefore
means the same release everywhere, and neither a stack's nor a service's numbers are consecutive.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import RevisionOutcome
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

REVISION_HISTORY_LIMIT = 10
"""The number of revisions that each stack and each service retains, unless it needs more."""


def next_stack_number(view: View, stack: Stack) -> int:
    """Return the first number that neither a stack nor any of its services has used."""
    used = (service.revision for service in view.all(Service) if service.stack_id == stack.id)
    return max(stack.revision, stack.retired_revision, *used) + 1


def next_service_number(view: View, service: Service, current: int, release: int) -> int:
    """Return the number of a service's next revision.

    Args:
        view: The cluster state.
        service: The service.
        current: The service's revision, or 0 if it is being created.
        release: The number of the stack revision that the change applies, or 0. A service's numbers
            only increase, so it does not apply if the service has been changed since.
    """
    if release > current:
        return release
    stack = view.get(Stack, service.stack_id or "")
    return current + 1 if stack is None else next_stack_number(view, stack)


def retire_numbers(tx: Transaction, service: Service) -> None:
    """Prevent the reuse of the numbers of a service that is being deleted."""
    stack = tx.get(Stack, service.stack_id or "")
    if stack is not None and service.revision > max(stack.revision, stack.retired_revision):
        tx.update(replace(stack, retired_revision=service.revision))


def evaluate_ending(old: Service, new: Service, *, is_rollback: bool) -> RevisionOutcome | None:
    """Return how a service's next revision ends its current one, or None if its rollout goes on."""
    update, canary = old.update, old.canary
    has_same_tasks = new.task_revision == old.task_revision
    if canary is not None and canary.phase.keeps_stable and not has_same_tasks:
        if is_rollback:
            return RevisionOutcome.ABORTED
        if canary.phase.is_undecided:
            return RevisionOutcome.NEVER_PROMOTED
        return RevisionOutcome.SUPERSEDED
    is_finished = update is None or not (update.state.is_active or update.state.is_paused)
    if has_same_tasks and not is_finished:
        return None
    if is_rollback:
        return RevisionOutcome.ROLLED_BACK
    if update is None or is_finished:
        return RevisionOutcome.SUPERSEDED
    return RevisionOutcome.FAILED if update.state.is_paused else RevisionOutcome.REPLACED
