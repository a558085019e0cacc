"""Admits, promotes and aborts canary and blue-green releases at a user's request."""

from __future__ import annotations

from skep.domain.base import lookup
from skep.domain.checks.canary import check_can_run_alongside
from skep.domain.ingress import is_router
from skep.domain.messages.control import AbortServiceRequest, PromoteServiceRequest
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.nodes import TRAFFIC_SPLIT_ATTRIBUTE, Node, NodeState
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.routing import routing_of
from skep.domain.storage import may_retain_anonymous_volumes, named_targets
from skep.manager.orchestrator.core.canary import find_healthy_at_ns, split_tracks
from skep.manager.orchestrator.core.snapshot import read_snapshot
from skep.manager.resources.core.find import find
from skep.manager.rpc.errors import failed_precondition
from skep.manager.services import canary
from skep.manager.services.anonymous import volumes_of_service
from skep.manager.services.authors import author_of
from skep.manager.services.revisions import spec_of
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction


def check_release(view: View, old: Service, new: Service, field: str) -> None:
    """Check that the release that a spec change starts or modifies, if any, is safe.

    Raises:
        Rejected: The two revisions cannot run at the same time.
        CallError: The service or the cluster is not ready for a release.
    """
    status = new.canary
    if status is None or not status.phase.keeps_stable:
        return
    if old.canary is not None and new.revision == old.revision:
        return
    stable = spec_of(view, old.id, status.stable_revision) or old.spec
    # A stopped or sleeping service has no task that lists its image's volumes.
    volumes = volumes_of_service(view, old, view.all(Volume))
    targets = {volume.anonymous.target for volume in volumes if volume.anonymous is not None}
    has_image_volume = any(
        may_retain_anonymous_volumes(spec) and targets - named_targets(spec)
        for spec in (stable, new.spec)
    )
    check_can_run_alongside(new.spec, stable, field, has_image_volume=has_image_volume)
    if old.canary is None or not old.canary.phase.keeps_stable:
        _check_stable_tasks(view, old, status, field)
    if routing_of(new.spec).ports:
        _check_router_nodes(view, field)


def _check_router_nodes(view: View, field: str) -> None:
    """Raise CallError if a router would ignore the share, and serve the test host from any task."""
    routers = (service for service in view.all(Service) if is_router(service.spec))
    tasks = (task for row in routers for task in view.tasks_of_service(row.id) if task.is_wanted)
    for node in (view.get(Node, task.node_id or "") for task in tasks):
        if node is None or node.state is NodeState.DOWN:
            continue
        if lookup(node.description.attributes, TRAFFIC_SPLIT_ATTRIBUTE) is None:
            raise failed_precondition(
                f"the ingress router on node {node.name!r} cannot divide requests between "
                "revisions, because the node runs an earlier version of Skep; upgrade it, or use "
                "the 'rolling' strategy",
                f"{field}.canary.strategy",
            )


def _check_stable_tasks(view: View, service: Service, status: CanaryStatus, field: str) -> None:
    """Raise CallError if an unfinished update has tasks that are not of the stable revision.

    The release would keep them as its baseline, or take away their traffic if it is their revision.
    """
    update, name = service.update, service.name
    if update is None or not (update.state.is_active or update.state.is_paused):
        return
    expected = (status.stable_revision, *update.retired_revisions)
    if all(t.revision in expected for t in view.tasks_of_service(service.id) if t.is_wanted):
        return
    remedy = "wait" if update.state.is_active else "rollback"
    if update.state is UpdateState.ROLLBACK_PAUSED:
        remedy = "update"
    raise failed_precondition(
        f"service {name!r} has no stable revision for a canary or blue-green release, because its "
        f"{'rollback' if update.state.is_rollback else 'last update'} has not finished; first run "
        f"'skep service {remedy} {name}', or use the 'rolling' strategy",
        f"{field}.canary.strategy",
    )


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
        not service.spec.canary.is_blue_green and any(s.is_serving for s in track.slots.values())
    )
    if not is_ready or (status.phase is CanaryPhase.STARTING and not status.share):
        raise failed_precondition(
            f"the new tasks of service {service.name!r} are not ready yet; to see what they are "
            f"waiting for: skep service why {service.name}"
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
    return canary.abort(tx, service, f"aborted by {author_of(tx)}")


def _find_release(tx: Transaction, ref: str, revision: int | None) -> tuple[Service, CanaryStatus]:
    service = find(tx, Service, ref)
    if service.is_removing:
        raise failed_precondition(f"service {service.name!r} is being removed")
    if service.canary is None:
        last = None if service.update is None else service.update.canary
        detail = f"; the last one ended with: {last.verdict}" if last and last.verdict else ""
        raise failed_precondition(
            f"service {service.name!r} has no canary or blue-green release in progress{detail}"
        )
    if revision is not None and revision != service.revision:
        raise failed_precondition(
            f"service {service.name!r} is releasing revision {service.revision}, not {revision}"
        )
    return service, service.canary
