"""Applies a driver's steps to an operation. The controller, the API and the traces share these."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from skep.domain.rows.operations import OperationPriority, WaitReason
from skep.domain.tasktext import error_text
from skep.errors import CallError
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step
from skep.manager.operations.driver import CLIENT_LOST
from skep.manager.operations.registry import get_driver


def advance(step: Step[Any]) -> None:
    """Grant an unfinished operation's claims if it is its turn, and take its next step."""
    tx, driver = step.tx, get_driver(step.operation.kind)
    if driver.needs_client(step) and not step.leader.has_client(step.id):
        driver.fail(step, CLIENT_LOST)
        return
    if step.operation.priority is OperationPriority.RECOVERY and not step.operation.is_admitted:
        _cancel_stranded(step)
    if not claims.grant(tx, step.operation, preempt=True):
        return
    attempt = Transaction(tx, tx.now_ns)
    try:
        driver.advance(step.within(attempt))
    except CallError as error:
        driver.fail(step, error_text(error))
    else:
        tx.caller = attempt.caller
        tx.merge(attempt)


def find_job(step: Step[Any]) -> Hashable | None:
    """Return the key of the job that an operation needs now, if any."""
    operation = step.operation
    if operation.is_finished or not operation.is_admitted:
        return None
    return get_driver(operation.kind).find_job(step)


def cancel(step: Step[Any], author: str, *, force: bool) -> None:
    """Cancel an unfinished operation. Raises CallError if it is too late."""
    step.write(canceled_by=step.operation.canceled_by or author)
    get_driver(step.operation.kind).cancel(step, force)


def _cancel_stranded(step: Step[Any]) -> None:
    """Cancel the operations that keep a recovery waiting while they wait for a lost node."""
    tx, recovery = step.tx, step.operation
    for holder in claims.ClaimQueue(tx).list_holders(recovery):
        wait = holder.waiting_for
        if wait is not None and wait.reason is WaitReason.NODE and not wait.is_preemptible:
            attempt = Transaction(tx, tx.now_ns)
            try:
                cancel(step.for_other(holder.id).within(attempt), recovery.author, force=True)
            except CallError:
                continue
            tx.merge(attempt)
