"""Checks that a canary or blue-green release is safe to start."""

from __future__ import annotations

from skep.domain.checks.canary import check_can_run_alongside
from skep.domain.rows.canary import CanaryStatus
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.updates import UpdateState
from skep.domain.storage import may_retain_anonymous_volumes, named_targets
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.orchestration.volumes.anonymous import volumes_of_service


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


def _check_stable_tasks(view: View, service: Service, status: CanaryStatus, field: str) -> None:
    """Raise CallError if the canary's version is already serving, and would lose its traffic."""
    update, name = service.update, service.name
    if update is None or not (update.state.is_active or update.state.is_paused):
        return
    wanted = {task.revision for task in view.tasks_of_service(service.id) if task.is_wanted}
    if status.revision not in wanted or status.revision in update.retired_revisions:
        return
    remedy = "wait" if update.state.is_active else "rollback"
    if update.state is UpdateState.ROLLBACK_PAUSED:
        remedy = "update"
    raise failed_precondition(
        f"service {name!r} still runs this version, which cannot be a canary while its "
        f"{'rollback' if update.state.is_rollback else 'last update'} has not finished; first run "
        f"'skep service {remedy} {name}', or use the 'rolling' strategy",
        f"{field}.canary.strategy",
    )
