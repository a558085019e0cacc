"""Starts, advances and ends canary and blue-green releases.

The transitions for users and for the leader require a release in progress (`Service.canary`). Each
writes the row that it is given along with its changes, and returns the new row.

`revisions` calls `after_change` or `after_rollback` for every new spec.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from skep.domain.base import SECOND_NS, replace
from skep.domain.releases import is_same_version
from skep.domain.rows.analysis import CanaryAnalysis, DependentsTally
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.updates import UpdateStatus, as_paused
from skep.domain.spec.canary import BUCKETS, FULL_SHARE
from skep.domain.tasktext import Text
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# For this long after a canary has lost its traffic, the routers' recent counts still include it.
RECENT_COUNTS_NS = 600 * SECOND_NS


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
    return write_status(tx, service, _as_resumed(service.canary, tx.now_ns))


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


def after_change(tx: Transaction, old: Service, new: Service, *, is_rollback: bool) -> Service:
    """Return `new`, the service after a spec change, with the status of its canary release."""
    status = new.update
    if status is None:
        return new
    # Resuming an update that was paused by an abort tries the canary again.
    was_aborted = old.update is not None and old.task_revision in old.update.retired_revisions
    if new.task_revision == old.task_revision and not (was_aborted and status.state.is_active):
        return replace(new, update=_continued(old, new, status, tx.now_ns))
    canary = None if is_rollback else _start(tx, new, status)
    if canary is not None and old.update is not None:
        canary = replace(canary, analysis=_inherit_baseline(old.update.canary, tx.now_ns))
    retired = _find_retired(tx, old, new, is_undo=False)
    return replace(new, update=replace(status, canary=canary, retired_revisions=retired))


def after_rollback(tx: Transaction, old: Service, new: Service) -> Service:
    """Return `new`, the service after a rollback, with the status of its canary release."""
    status, canary = new.update, old.canary
    assert status is not None, new
    if old.update is not None and canary is not None and canary.phase.keeps_stable:
        if new.task_revision == canary.revision:
            # Restoring earlier settings of the same canary must not promote it.
            continued = replace(new, update=replace(old.update, revision=new.revision))
            return after_change(tx, old, continued, is_rollback=True)
        aborted = replace(
            canary, phase=CanaryPhase.ABORTED, share=0, since_ns=tx.now_ns, verdict=status.reason
        )
        status = replace(status, canary=aborted)
    retired = _find_retired(tx, old, new, is_undo=True)
    return replace(new, update=replace(status, retired_revisions=retired))


def as_failed(status: UpdateStatus, verdict: Text, now_ns: int) -> UpdateStatus:
    """Return the status of an update whose canary has failed. Its release decides what follows."""
    return as_paused(replace(status, reason=verdict), "update paused: " + verdict, now_ns)


def as_promoted(service: Service, verdict: str, now_ns: int) -> CanaryStatus:
    """Return the status of a service's undecided release after its promotion."""
    assert service.canary is not None, service
    canary = replace(_as_unpaused(service.canary), verdict=verdict, since_ns=now_ns)
    if service.spec.canary.is_blue_green:
        return replace(canary, phase=CanaryPhase.SWITCHED, share=FULL_SHARE)
    return replace(canary, phase=CanaryPhase.PROMOTED)


def _as_resumed(canary: CanaryStatus, now_ns: int) -> CanaryStatus:
    """Return the status of a paused release that starts again from its first step."""
    return replace(
        _as_unpaused(canary),
        phase=CanaryPhase.STARTING,
        step=0,
        since_ns=now_ns,
        resumed_at_ns=now_ns,
        analysis=_inherit_baseline(canary, now_ns),
    )


def _inherit_baseline(earlier: CanaryStatus | None, now_ns: int) -> CanaryAnalysis | None:
    """Return the first analysis of an attempt that follows `earlier`, or None to start afresh.

    The failures that an earlier attempt caused for dependents must not count as their normal rate.
    """
    tally = earlier.analysis.dependents if earlier and earlier.analysis else None
    if earlier is None or tally is None or earlier.phase is CanaryPhase.PROMOTED:
        return None
    if not earlier.share and now_ns - earlier.since_ns > RECENT_COUNTS_NS:
        return None
    return CanaryAnalysis(dependents=DependentsTally(before=tally.before, is_inherited=True))


def _as_unpaused(canary: CanaryStatus) -> CanaryStatus:
    return replace(canary, is_held=False, is_withdrawn=False, verdict="")


def select_track(view: View, task: Task, tasks: Iterable[Task]) -> list[Task]:
    """Return the `tasks` that `task` may replace. A canary task never replaces a stable one."""
    service = view.get(Service, task.service_id)
    if service is None or service.canary is None:
        return list(tasks)
    return [t for t in tasks if service.is_canary_task(t) == service.is_canary_task(task)]


def _continued(old: Service, new: Service, status: UpdateStatus, now_ns: int) -> UpdateStatus:
    """Carry a release over a change that replaces no tasks."""
    canary = old.canary
    if canary is None or old.update is None:
        return status
    if canary.phase.keeps_stable and not new.spec.canary.is_enabled:
        verdict = "the strategy was changed to rolling"
        canary = replace(_as_unpaused(canary), phase=CanaryPhase.PROMOTED, verdict=verdict)
    elif canary.is_held and new.spec.canary != old.spec.canary:
        canary = _as_resumed(canary, now_ns)
    return replace(status, canary=canary, retired_revisions=old.update.retired_revisions)


def _start(tx: Transaction, service: Service, status: UpdateStatus) -> CanaryStatus | None:
    """Return the status of a new release, or None if the update is a rolling one."""
    spec = service.spec
    if not spec.canary.is_enabled or not (spec.replicas or spec.autoscale):
        return None
    base = tx.get(Revision, revision_id(service.id, status.base_revision))
    if base is None or is_same_version(base.spec, spec):
        return None

    def rank(bucket: int) -> bytes:
        # Each release is tried on different clients.
        return hashlib.sha256(f"{service.id}.{service.revision}.{bucket}".encode()).digest()

    return CanaryStatus(
        revision=service.task_revision,
        stable_revision=base.task_revision,
        since_ns=tx.now_ns,
        bucket_order=tuple(sorted(range(BUCKETS), key=rank)),
    )


def _find_retired(view: View, old: Service, new: Service, *, is_undo: bool) -> tuple[int, ...]:
    """Return the task revisions that must get no traffic once `old`'s release is abandoned."""
    retired = set(() if old.update is None else old.update.retired_revisions)
    canary = old.canary
    if canary is not None and canary.phase.keeps_stable:
        is_reverted = is_undo and new.task_revision == canary.stable_revision
        is_promoted = not (canary.phase.is_undecided or is_reverted)
        retired.add(canary.stable_revision if is_promoted else canary.revision)
    if not retired:
        return ()
    desired = {task.revision for task in view.tasks_of_service(old.id) if task.is_wanted}
    return tuple(sorted((retired & desired) - {new.task_revision}))
