"""Promotes and aborts canary and blue-green releases at a user's request."""

from __future__ import annotations

from skep.domain.messages.control import AbortServiceRequest, PromoteServiceRequest
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.canary import find_healthy_at_ns, split_tracks
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.services import canary
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.stack_revisions import resolve_number
from skep.manager.workloads.stacks.core.releases.progress import abort_canary


def promote_service(tx: Transaction, request: PromoteServiceRequest) -> Service:
    """Release a service's new revision to all clients. Promoting it again changes nothing.

    Raises:
        CallError: The service has no such release in progress, or its new tasks are not ready.
    """
    service, status = _find_release(tx, request.ref, request.revision)
    if not status.phase.is_undecided:
        return service
    _, track = split_tracks(read_snapshot(tx, service, tx.now_ns), status)
    # A blue-green release takes all traffic at once, so it needs all of its tasks.
    is_ready = find_healthy_at_ns(track) is not None or (
        not service.spec.canary.is_blue_green
        and any(is_running(s.representative) for s in track.slots.values())
    )
    if not is_ready or (status.phase is CanaryPhase.STARTING and not status.share):
        raise failed_precondition(
            f"the new tasks of service {service.name!r} are not ready yet; to see what they are "
            f"waiting for: skep why service/{service.name}"
        )
    return canary.promote(tx, service, f"promoted by {author_of(tx)}")


def abort_service(tx: Transaction, request: AbortServiceRequest) -> Service:
    """Return all of a service's traffic to its stable revision, and roll the release back.

    Raises:
        CallError: The service has no such release in progress, or its old tasks are being replaced.
    """
    service, status = _find_release(tx, request.ref, request.revision)
    if not status.phase.keeps_stable:
        raise failed_precondition(
            f"the release of service {service.name!r} has already been promoted; to undo it: skep "
            f"service rollback {service.name}"
        )
    return abort_canary(tx, service)


def _find_release(tx: Transaction, ref: str, revision: int | None) -> tuple[Service, CanaryStatus]:
    service = find(tx, Service, ref)
    if service.is_removing:
        raise failed_precondition(f"service {service.name!r} is being removed")
    if service.canary is None:
        last = None if service.update is None else service.update.canary
        detail = "; the last one ended with: " + last.verdict if last and last.verdict else ""
        raise failed_precondition(
            f"service {service.name!r} has no canary or blue-green release in progress" + detail
        )
    if revision is not None:
        # A change that replaces no tasks, such as a new share, continues the same release.
        row = tx.get(Revision, revision_id(service.id, resolve_number(tx, service, revision)))
        if row is None or row.task_revision != service.canary.revision:
            raise failed_precondition(
                f"service {service.name!r} is releasing revision {service.canary.revision}, not "
                f"{revision}"
            )
    return service, service.canary
