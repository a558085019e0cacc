"""Looks up what a preview is allowed to use, and pauses its schedules."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.preview import SCHEDULES, PreviewSpec, is_allowed
from skep.manager.database.store.core.tables import View


def find_allowances(view: View, preview: PreviewSpec | None) -> tuple[str, ...]:
    """Return the allowances granted by the preview's last deploy and by the production stack.

    `preview` is None for a stack that has only a lifetime. Such a stack has no allowances.
    """
    return () if preview is None else (*preview.allow, *find_offers(view, preview))


def find_offers(view: View, preview: PreviewSpec) -> tuple[str, ...]:
    """Return the allowances that the deployed production stack grants to this preview."""
    if preview.is_stack_inferred:
        return ()
    production = view.named(Stack, preview.stack)
    # One preview must not be able to grant anything to another.
    if production is None or production.expires_at_ns is not None:
        return ()
    return production.spec.preview_allow


def is_offered(view: View, name: str, owner: str, needed: str) -> bool:
    """Return whether stack `name` is a preview of `owner` that has the allowance `needed`."""
    stack = view.named(Stack, name)
    if stack is None or stack.preview is None or stack.preview.stack != owner:
        return False
    return is_allowed(needed, find_offers(view, stack.preview))


def pause_new_schedule(view: View, old: Service | None, service: Service) -> Service:
    """Return `service`, paused if it belongs to a preview and has just been given a schedule.

    Otherwise, the preview's copy of a nightly job could send duplicate emails or overwrite a
    backup.
    """
    had_schedule = old is not None and old.spec.is_scheduled
    if service.job is None or not service.spec.is_scheduled or had_schedule:
        return service
    stack = None if service.stack_id is None else view.get(Stack, service.stack_id)
    if stack is None or stack.expires_at_ns is None:
        return service
    if is_allowed(SCHEDULES, find_allowances(view, stack.preview)):
        return service
    return replace(service, job=replace(service.job, is_paused=True))
