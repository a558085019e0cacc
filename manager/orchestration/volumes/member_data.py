"""Finds the data that a service has written, and records its writer and image on its removal.

Volumes outlive their service. The record lets `skep.manager.orchestration.volumes.member_guard`
protect them when the service is deployed again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.members import SLOT, find_slot_in_name
from skep.domain.rows.objects import RecordedImage, Revision, Service, Volume, VolumeWriter
from skep.domain.rows.stacks import Stack
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import is_same_reference
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SHARED, Mount
from skep.domain.storage import (
    Storage,
    StorageKind,
    has_identity,
    named_targets,
    writable_storage_of,
)
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.volumes.anonymous import volumes_of_service

# Limits the rows, and the locations per row, that a removal writes, so that they fit in a command.
_RECORDS_LIMIT, _IMAGE_ROWS_LIMIT = 64, 16
# The number of other removed services that a volume remembers.
_WRITERS_LIMIT = 8

# The number of images that a volume and a stack remember.
_VOLUME_RECORDS_LIMIT, _STACK_RECORDS_LIMIT = 4, 64


class SlotData(NamedTuple):
    """A volume or host path to which a slot of a service has written."""

    name: str
    slot: int
    writer: VolumeWriter
    volume: Volume | None
    """None for external storage, which has no row."""
    mount: Mount | None = None
    """The mount, if the service still exists and declares it."""


def may_mount(storage: Storage, name: str) -> bool:
    """Return whether a mount may expose the volume or host path `name` in any slot."""
    if storage.kind is not StorageKind.BIND and "{{" not in storage.name.replace(SLOT, "", 1):
        return storage.name == name or find_slot_in_name(storage.name, name) is not None
    return storage.may_reach(name)


def list_written_slots(volume: Volume, service_name: str | None = None) -> list[int]:
    """Return the slots that have written to a local volume, including those that have lost it."""
    slots = {(at.service_name, at.slot) for at in volume.ledger.bound if not at.is_read_only}
    return sorted({slot for name, slot in slots if service_name in (None, name)})


def find_data(view: View, service: Service, volumes: Iterable[Volume]) -> Iterator[SlotData]:
    """Yield the data among `volumes` that a service has written with its current spec."""
    spec, volumes = service.spec, tuple(volumes)
    writer = _as_writer(spec)
    for storage in writable_storage_of(spec):
        if storage.kind is StorageKind.ANONYMOUS or storage.is_behind_volume:
            continue
        if storage.kind is StorageKind.SHARED and storage.mount.driver != SHARED:
            yield SlotData(storage.name.replace(SLOT, "1"), 1, writer, None, storage.mount)
            continue
        for volume in volumes:
            if storage.kind is StorageKind.SHARED:
                slots = [find_slot_in_name(storage.name, volume.name) or 1]
            else:
                slots = list_written_slots(volume, service.name)
            if slots and may_mount(storage, volume.name):
                yield from (SlotData(volume.name, n, writer, volume, storage.mount) for n in slots)
    for volume in volumes_of_service(view, service, volumes):
        if volume.anonymous is not None and volume.anonymous.target not in named_targets(spec):
            yield SlotData(volume.name, volume.anonymous.slot, writer, volume)


def record_writer(tx: Transaction, service: Service) -> None:
    """Record in a service's volumes who has written to them. Call this before it is deleted."""
    spec = service.spec
    if not spec.mode.is_job:
        _record_writer_counts(tx, service)
    has_identity = spec.has_members or bool(spec.task.run.container.hostname)
    if spec.mode.is_job or not (has_identity or writable_storage_of(spec)):
        return
    writer = _as_writer(spec) if has_identity else None
    stale = (
        volume
        for volume in tx.all(Volume)
        if volume.last_writer != writer
        and len(volume.ledger.bound) <= _RECORDS_LIMIT
        and not _belongs_to_other_members(volume, spec)
    )
    names = dict.fromkeys(data.name for data in find_data(tx, service, stale) if data.volume)
    for name in list(names)[:_RECORDS_LIMIT]:
        if (volume := tx.named(Volume, name)) is not None:
            tx.update(replace(volume, last_writer=writer))


def _record_writer_counts(tx: Transaction, service: Service) -> None:
    for record in service.writers[-_RECORDS_LIMIT:]:
        if record.storage:
            volumes = list(filter(None, [tx.named(Volume, record.storage)]))
        else:
            retained = volumes_of_service(tx, service, tx.all(Volume))[:_RECORDS_LIMIT]
            volumes = [row for volume in retained if (row := tx.get(Volume, volume.id))]
        for volume in volumes:
            others = [old for old in volume.writers if old.service_name != service.name]
            writers = (*others[-_WRITERS_LIMIT:], record)
            if writers != volume.writers and len(volume.ledger.bound) <= _RECORDS_LIMIT:
                tx.update(replace(volume, writers=writers))


def _belongs_to_other_members(volume: Volume, spec: ServiceSpec) -> bool:
    """Return whether a service without members only shared a volume with members."""
    writer = volume.last_writer
    if writer is None or spec.has_members:
        return False
    return writer.has_members and writer.service_name != spec.name


def _as_writer(spec: ServiceSpec) -> VolumeWriter:
    hostname = spec.task.run.container.hostname
    return VolumeWriter(service_name=spec.name, hostname=hostname, has_members=spec.has_members)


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
        if len(volume.ledger.bound) <= _RECORDS_LIMIT
        and (
            any(item.may_be(volume.name) for item in storage if item.name)
            or (volume.anonymous is not None and spec.name in volume.anonymous.services)
        )
    )
    for volume in list(islice(written, _IMAGE_ROWS_LIMIT)):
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
