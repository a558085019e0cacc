"""Looks up one-off runs. See `skep.domain.rows.oneoffs` for how they are stored."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.stacklabel import labeled_stack
from skep.domain.storage import retained_targets, writable_storage_of, write_same_storage
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name


def is_queue_watcher(service: Service | None) -> bool:
    """Return whether a row is a run in which the autoscaler reads a sleeping service's queue."""
    return bool(service and service.one_off and service.one_off.watched_revision)


def find_origin(view: View, run: Service) -> Service | None:
    """Return the service of a run, or None if it does not exist or the row is not a run."""
    service = view.named(Service, run.one_off.origin.service_name) if run.one_off else None
    return service if service and _is_run_of(view, run, service) else None


def _is_run_of(view: View, run: Service, service: Service) -> bool:
    """Return whether a row is a run of a service, which need not be stored.

    A run of a local definition can precede its service, which then gets another ID.
    """
    if run.one_off is None or run.one_off.origin.service_name != service.name:
        return False
    if run.one_off.origin.service_id == service.id:
        return True
    stack = view.get(Stack, service.stack_id or "")
    return stack is not None and stack.name == labeled_stack(run.spec.labels)


def runs_of(view: View, service: Service) -> list[Service]:
    """Return the runs of a service that are not being removed."""
    return [r for r in view.all(Service) if not r.is_removing and _is_run_of(view, r, service)]


def find_excluding_runs(view: View, service: Service) -> Iterator[Service]:
    """Yield the runs that must exit before a task of this service starts.

    They execute the default command of this service, or of a service whose storage it takes over.
    """
    for run in view.all(Service):
        if run.one_off is None or not run.one_off.excludes_service:
            continue
        if _is_run_of(view, run, service) or _takes_over_storage(view, run, service):
            yield run


def _takes_over_storage(view: View, run: Service, service: Service) -> bool:
    """Return whether a service writes to a run's storage, and did not share it from the start."""
    if not _shares_storage(view, run, service):
        return False
    origin = find_origin(view, run)
    if origin is None or origin.is_removing or service.name in origin.heirs:
        return True
    earlier = (r for r in view.revisions_of(service.id) if r.created_at_ns <= run.created_at_ns)
    at_start = max(earlier, key=lambda revision: revision.number, default=None)
    return at_start is None or not write_same_storage(run.spec, at_start.spec)


def _shares_storage(view: View, run: Service, service: Service) -> bool:
    # A run mounts anonymous volumes by name, but they are not in the service's spec.
    rows = (view.named(Volume, storage.name) for storage in writable_storage_of(run.spec))
    volumes = [row for row in rows if row is not None and row.stack == stack_name(view, service)]
    has_anonymous = bool(retained_targets(service.spec, volumes))
    return has_anonymous or write_same_storage(run.spec, service.spec)
