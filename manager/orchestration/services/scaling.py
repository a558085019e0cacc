"""The replica count of a service, which changes independently of its releases.

`Service.spec.replicas` is the current count. Scaling adds no revision, and a rollback keeps the
count. Each revision records the count at which it last ran, because the rules for its remaining
tasks depend on it, such as disruption budgets.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.autoscale import AutoscaleStatus
from skep.domain.rows.objects import Revision, Service, Volume, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.spec.modes import with_replicas, with_replicas_of
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import retained_targets, writable_storage_of
from skep.domain.writers import (
    allows_concurrent_writers,
    count_writers,
    list_common_storage,
    record_writers,
)
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction


def scale(tx: Transaction, service: Service, replicas: int) -> Service:
    """Write a service with a new replica count, and return it. The caller checks quotas."""
    scaled = with_writers(tx, replace(service, spec=with_replicas(service.spec, replicas)))
    tx.update(scaled)
    current = tx.get(Revision, revision_id(service.id, service.revision))
    if current is not None and current.spec.replicas != scaled.spec.replicas:
        tx.update(replace(current, spec=scaled.spec))
    return scaled


def with_writers(view: View, service: Service) -> Service:
    """Return a service with a new spec or count, after recording how it uses its storage."""
    stack = view.get(Stack, service.stack_id or "") if service.writers else None
    declares_one = (
        stack is not None
        and service.name not in stack.spec.preserve_replicas
        and any(s.name == service.name and count_writers(s) == 1 for s in stack.spec.services)
    )
    return record_writers(service, declares_one=declares_one)


def with_count_of(view: View, restored: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Return the spec that a rollback restores, with the current replica count.

    A spec that stores its data differently keeps its own count. For example, four replicas of a
    stateless release must not become four writers of the previous release's SQLite file.
    """
    if restored.mode is not current.mode:
        return restored
    if current.replicas and restored.autoscale is None and _has_other_data(view, restored, current):
        # The service may have been scaled to 0 only in order to change its storage.
        return with_replicas(restored, max(restored.replicas, 1))
    return with_replicas_of(restored, current)


def _has_other_data(view: View, restored: ServiceSpec, current: ServiceSpec) -> bool:
    """Return whether `restored` writes to storage that `current` lacks or uses differently."""

    def list_storage(spec: ServiceSpec) -> set[object]:
        common = list_common_storage(spec)
        named = ((s.kind, s.name, s in common) for s in writable_storage_of(spec) if s.name)
        return {*named, *retained_targets(spec, view.all(Volume))}

    storage = list_storage(restored)
    ends_overlap = allows_concurrent_writers(current) and not allows_concurrent_writers(restored)
    ends_overlap |= current.max_concurrent == 1 != restored.max_concurrent
    is_same = (storage, restored.has_members) == (list_storage(current), current.has_members)
    return bool(storage) and (ends_overlap or not is_same)


def autoscale_status_after(service: Service, spec: ServiceSpec) -> AutoscaleStatus | None:
    """Return the autoscaling status for a new spec, without findings about earlier settings."""
    if service.autoscale is None or spec.autoscale is None:
        return None
    is_same = spec.autoscale == service.spec.autoscale
    return service.autoscale if is_same else AutoscaleStatus(decisions=service.autoscale.decisions)
