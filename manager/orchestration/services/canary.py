"""Advances, promotes and aborts canary and blue-green releases, for users and for the leader.

Each function requires a service with a release in progress (`Service.canary`), writes the row that
it is given along with its changes, and returns the new row.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.updates import UpdateState
from skep.domain.tasktext import Text
from skep.manager.database.store.core.authors import act_for, audit_deferred, author_of
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import released, revisions
from skep.manager.orchestration.services.canary_status import as_promoted, as_resumed


def start_step(tx: Transaction, service: Service, step: int) -> Service:
    """Move to a step. The orchestrator applies its share once enough tasks are healthy."""
    assert service.canary is not None, service
    canary = replace(service.canary, step=step, phase=CanaryPhase.STARTING, since_ns=tx.now_ns)
    return write_status(tx, service, canary)


def hold(tx: Transaction, service: Service, verdict: str) -> Service:
    """Keep an automatic canary at its current share until a user decides."""
    assert service.canary is not None, service
    return write_status(tx, service, replace(service.canary, is_held=True, verdict=verdict))


def withdraw(tx: Transaction, service: Service, verdict: str) -> Service:
    """Return all traffic to the stable revision, and keep the canary until a user decides."""
    assert service.canary is not None, service
    canary = replace(service.canary, is_held=True, is_withdrawn=True, share=0, verdict=verdict)
    return write_status(tx, service, replace(canary, since_ns=tx.now_ns))


def resume(tx: Transaction, service: Service) -> Service:
    """Start a paused release again from its first step."""
    assert service.canary is not None, service
    return write_status(tx, service, as_resumed(service.canary, tx.now_ns))


def promote(tx: Transaction, service: Service, verdict: str) -> Service:
    """Release the new revision to all clients."""
    return write_status(tx, service, as_promoted(service, verdict, tx.now_ns))


def abort(
    tx: Transaction, service: Service, verdict: Text, guard: revisions.RollbackGuard
) -> Service:
    """Return all traffic to the stable revision, and restore its spec.

    The release counts as failed, so a stack update that includes it fails too. If the spec cannot
    be restored, the canary still loses its traffic and its tasks, and the update is paused.
    """
    status, canary = service.update, service.canary
    assert status is not None, service
    assert canary is not None, service
    status = replace(status, reason=verdict)
    base = revisions.rollback_target(tx, service)
    problem = revisions.find_rollback_blocker(tx, base.spec) if base else "it has no previous spec"
    if base is not None and not problem:
        problem = released.find_conflict(tx, service) or guard(tx, service, base)
    if base is None or problem:
        reason = f"not rolled back because {problem}; " + verdict
        paused = replace(
            status,
            state=UpdateState.PAUSED,
            reason=reason,
            message="update paused and " + reason,
            finished_at_ns=tx.now_ns,
            retired_revisions=(*status.retired_revisions, canary.revision),
        )
        aborted = replace(canary, phase=CanaryPhase.ABORTED, share=0, verdict=verdict)
        return write_status(tx, replace(service, update=paused), aborted)
    if tx.caller is None:
        failed = tx.get(Revision, revision_id(service.id, service.revision))
        act_for(tx, "" if failed is None else failed.author)
        audit_deferred(tx, "AutomaticRollback", service.name)
    message = "update rolled back: " + verdict
    return revisions.roll_back(tx, replace(service, update=status), base, message, automatic=True)


def abort_for_user(tx: Transaction, service: Service, guard: revisions.RollbackGuard) -> Service:
    """Abort a release at the request of the transaction's caller; see `abort`."""
    assert service.update is not None, service
    assert service.canary is not None, service
    status = replace(service.update, canary=replace(service.canary, is_aborted_by_user=True))
    return abort(tx, replace(service, update=status), f"aborted by {author_of(tx)}", guard)


def write_status(tx: Transaction, service: Service, canary: CanaryStatus) -> Service:
    """Store a new status for the release."""
    assert service.update is not None, service
    changed = replace(service, update=replace(service.update, canary=canary))
    tx.update(changed)
    return changed
