"""Looks up one-off runs. See `skep.domain.rows.oneoffs` for how they are stored."""

from __future__ import annotations

from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.stacklabel import labeled_stack
from skep.manager.database.store.core.tables import View


def is_queue_watcher(service: Service | None) -> bool:
    """Return whether a row is a run in which the autoscaler reads a sleeping service's queue."""
    return bool(service and service.one_off and service.one_off.watched_revision)


def find_origin(view: View, run: Service) -> Service | None:
    """Return the service of a run, or None if it does not exist or the row is not a run."""
    service = view.named(Service, run.one_off.origin.service_name) if run.one_off else None
    return service if service and is_run_of(view, run, service) else None


def is_run_of(view: View, run: Service, service: Service) -> bool:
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
    return [r for r in view.all(Service) if not r.is_removing and is_run_of(view, r, service)]
