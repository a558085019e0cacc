"""Looks up one-off runs. See `skep.domain.rows.oneoffs` for how they are stored."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.objects import Service
from skep.domain.storage import write_same_storage
from skep.manager.database.store.core.tables import View


def is_queue_watcher(service: Service | None) -> bool:
    """Return whether a row is a run in which the autoscaler reads a sleeping service's queue."""
    return bool(service and service.one_off and service.one_off.watched_revision)


def runs_of(view: View, service: Service) -> list[Service]:
    """Return the runs of a service that are not being removed."""
    return [
        run
        for run in view.all(Service)
        if run.one_off is not None
        and run.one_off.origin.service_id == service.id
        and not run.is_removing
    ]


def find_excluding_runs(view: View, service: Service) -> Iterator[Service]:
    """Yield the runs that must exit before a task of this service starts.

    They execute the default command of this service, or of a service whose storage it takes over.
    """
    for run in view.all(Service):
        if run.one_off is None or not run.one_off.excludes_service:
            continue
        origin = view.get(Service, run.one_off.origin.service_id)
        is_replaced = origin is None or origin.is_removing or service.name in origin.heirs
        if run.one_off.origin.service_id == service.id or (
            is_replaced and write_same_storage(run.spec, service.spec)
        ):
            yield run
