"""Advances and promotes canary and blue-green releases, for users and for the leader.

Each function requires a service with a release in progress (`Service.canary`), writes the row that
it is given along with its changes, and returns the new row.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.objects import Service
from skep.domain.tasktext import Text
from skep.manager.database.store.core.transaction import Transaction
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


def retire(tx: Transaction, service: Service, verdict: Text) -> Service:
    """Take the traffic and the tasks away from a failed canary whose spec cannot be rolled back."""
    status, canary = service.update, service.canary
    assert status is not None, service
    assert canary is not None, service
    status = replace(status, retired_revisions=(*status.retired_revisions, canary.revision))
    aborted = replace(canary, phase=CanaryPhase.ABORTED, share=0, verdict=verdict)
    return write_status(tx, replace(service, update=status), aborted)


def write_status(tx: Transaction, service: Service, canary: CanaryStatus) -> Service:
    """Store a new status for the release."""
    assert service.update is not None, service
    changed = replace(service, update=replace(service.update, canary=canary))
    tx.update(changed)
    return changed
