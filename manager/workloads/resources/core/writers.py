"""The check that every change to a service's replica count passes; see `skep.domain.writers`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume, WriterRecord
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import may_retain_anonymous_volumes, retained_targets
from skep.domain.writers import (
    count_writers,
    describe_contention,
    find_contested_storage,
    list_common_storage,
    record_writers,
)
from skep.explain.storage import may_have_notes, placement_notes
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.volumes.anonymous import volumes_of_service

# The notes are computed in a transaction, so their effort is limited: the pairs of mounts that are
# compared with other services, and the volumes that are inspected.
_PAIRS_LIMIT, _VOLUMES_LIMIT = 2000, 200


def check_writers(view: View, service: Service, spec: ServiceSpec, field: str) -> None:
    """Raise CallError if `spec` would give single-writer storage a second writer.

    `service` is the current row, or the row of a new service that has not been written yet.
    """
    if problem := find_writer_problem(view, service, spec):
        key = "autoscale.max_replicas" if spec.autoscale else "replicas"
        rejections.reject(
            view, failed_precondition(problem, f"{field}.{key if spec.mode.is_counted else 'mode'}")
        )


def find_writer_problem(view: View, service: Service, spec: ServiceSpec) -> str:
    """Return the message of `check_writers`, or "" if the spec is safe."""
    if count_writers(spec) <= 1:
        return ""
    volumes = view.all(Volume) if may_retain_anonymous_volumes(spec) else ()
    anonymous = volumes_of_service(view, service, volumes)
    retained, common = retained_targets(spec, anonymous), list_common_storage(spec)
    if not (retained or common):
        return ""
    records: list[WriterRecord] = []
    if view.get(Service, service.id) is not None:
        records += record_writers(service).writers
        if service.spec.autoscale is not None and count_writers(service.spec) > 1:
            # An automatic rollback can lead to this state, which must not block further changes.
            retained -= retained_targets(service.spec, anonymous)
    records += _list_other_writers(view, service, {storage.name for storage in common})
    for volume in (*anonymous, *(view.named(Volume, storage.name) for storage in common)):
        records += () if volume is None else volume.writers
    storage = find_contested_storage(spec, records, retained)
    if storage is None:
        return ""
    row = view.named(Volume, storage.name)
    writer = None if row is None else row.last_writer
    had_members = service.spec.has_members or (writer is not None and writer.has_members)
    return describe_contention(spec, storage, had_members=had_members)


def with_storage_notes(view: View, service: Service) -> Service:
    """Return the response to a change, with notes on where the service's data is placed."""
    spec = service.spec
    if not may_have_notes(spec):
        return service
    others = (row for row in view.all(Service) if row.id != service.id and not row.is_removing)
    peers = [row.spec for row in others if row.stack_id == service.stack_id]
    if len(spec.task.run.mounts) * sum(len(p.task.run.mounts) for p in peers) > _PAIRS_LIMIT:
        peers = []
    names = {spec.name, *(peer.name for peer in peers if peer.task.run.mounts)}
    used = (v for v in view.all(Volume) if names & v.ledger.services)
    volumes, nodes = list(islice(used, _VOLUMES_LIMIT)), tuple(view.all(Node))
    notes = placement_notes([spec] if spec.replicas else [], [spec, *peers], volumes, nodes)
    return replace(service, notes=(*service.notes, *notes))


def _list_other_writers(view: View, service: Service, names: set[str]) -> Iterator[WriterRecord]:
    """Yield the records of other services that say something about how `names` can be used.

    Services that exist side by side may share storage, so a single writer counts only if it leaves.
    """
    for other in view.all(Service):
        if other.id == service.id or not other.writers:
            continue
        if service.name in other.heirs:
            yield from other.writers
        elif relevant := [record for record in other.writers if record.storage in names]:
            mounted = () if other.is_removing else list_common_storage(other.spec)
            kept = {storage.name for storage in mounted}
            yield from (r for r in relevant if not r.is_single or r.storage not in kept)
