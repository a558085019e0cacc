"""Finds the images that a service's data belongs to, and records them when it is deleted."""

from __future__ import annotations

from itertools import islice

from skep.domain.base import replace
from skep.domain.rows.objects import RecordedImage, Revision, Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import is_same_reference
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SHARED
from skep.domain.storage import StorageKind, has_identity, writable_storage_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# Limits the rows, and the locations per row, that a removal writes, so that they fit in a command.
_VOLUMES_LIMIT, _LOCATIONS_LIMIT = 16, 64
# The number of images that a volume and a stack remember.
_VOLUME_RECORDS_LIMIT, _STACK_RECORDS_LIMIT = 4, 64


def list_recent_revisions(view: View, service: Service, settled: int) -> list[Revision]:
    """Return the revisions whose images the data may belong to, latest first.

    A later reference may be a mistake, so they go back to the last one with a digest whose number
    is at most `settled`.
    """
    recent = []
    for row in sorted(view.revisions_of(service.id), key=lambda row: row.number, reverse=True):
        recent.append(row)
        if row.number <= settled and row.spec.task.run.image_digest:
            break
    return recent


def _merge_records(
    own: list[RecordedImage], old: tuple[RecordedImage, ...], name: str, *, is_first: bool
) -> tuple[RecordedImage, ...]:
    """Replace a service's records. One that is on its first release keeps its other references."""
    merged: list[RecordedImage] = []
    for record in (*own, *(item for item in old if is_first or item.service_name != name)):
        namesakes = (item for item in merged if item.service_name == record.service_name)
        if not any(is_same_reference(item.image, record.image) for item in namesakes):
            merged.append(record)
    return tuple(merged)


def record_image(tx: Transaction, service: Service) -> None:
    """Record a service's digest in its volumes. Call this before the service is deleted.

    The record is deleted with the data. Storage that may have no row is covered by the stack.
    """
    spec = service.spec
    if spec.mode.is_job or service.one_off is not None:
        return
    recent = list_recent_revisions(tx, service, service.released_revision)
    specs = (spec, *(row.spec for row in recent))
    records = [RecordedImage.from_spec(item) for item in specs if item.task.run.image_digest]
    if not records:
        return
    is_first, storage = not (recent and recent[-1].predecessor), writable_storage_of(spec)
    written = (
        volume
        for volume in tx.all(Volume)
        if len(volume.ledger.bound) <= _LOCATIONS_LIMIT
        and (
            any(item.may_be(volume.name) for item in storage if item.name)
            or (volume.anonymous is not None and spec.name in volume.anonymous.services)
        )
    )
    for volume in list(islice(written, _VOLUMES_LIMIT)):
        images = _merge_records(records, volume.images, spec.name, is_first=is_first)
        if (images := images[:_VOLUME_RECORDS_LIMIT]) != volume.images:
            tx.update(replace(volume, images=images))
    stack = tx.get(Stack, service.stack_id or "")
    if stack is not None and not stack.is_removing:
        own = records if _needs_stack_record(spec) else []
        is_first = is_first and bool(own)
        images = _merge_records(own, stack.removed_images, spec.name, is_first=is_first)
        if (images := images[:_STACK_RECORDS_LIMIT]) != stack.removed_images:
            tx.update(replace(stack, removed_images=images))


def _needs_stack_record(spec: ServiceSpec) -> bool:
    return spec.task.run.container.pull_policy is PullPolicy.MISSING or any(
        item.kind is StorageKind.BIND
        or not (has_identity(spec, item) or item.mount.driver == SHARED)
        for item in writable_storage_of(spec)
    )
